"""Failed requests that leave the cluster back off, however often a loop repeats them."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from nodeagent.agent.converge.changes import Fetch
from nodeagent.agent.converge.cycle import QuietRetries
from nodeagent.core import port_numbers
from nodeagent.core.errors import HostError
from nodeagent.machine.host_wrappers import with_methods
from nodeagent.machine.network import downloads
from nodeagent.machine.network.downloads import MAX_WAIT_S, QUICK_ATTEMPTS
from nodeagent.machine.protocols import Host
from tests.unit.fakes import World, make_spec

Request = Callable[[Host], object]
FILE = Path("/var/lib/nodeagent/images/file")
SIGNED = "https://files.example/consul.tar?X-Amz-Expires=60&X-Amz-Signature=canary"


def fetch(location: str) -> Request:
    return lambda host: host.web.fetch(location, FILE, "0" * 64, lambda: None)


def pull(host: Host, image: str = "hashicorp/consul:2") -> None:
    host.images.pull(image, FILE, lambda: None)


class Outside:
    """A host with the back-off, whose requests all fail as long as `error` is set."""

    def __init__(self) -> None:
        self.machine = World().machine(make_spec(), "10.10.0.11")
        self.error: HostError | None = HostError("pull", "it", "429 Too Many Requests")
        self.requests = 0
        host = self.machine.host
        refusing = replace(
            host,
            images=with_methods(host.images, id=self._answer, pull=self._answer),
            system_engine=with_methods(host.system_engine, pull_image=self._answer),
            web=with_methods(host.web, fetch=self._answer),
            metadata=with_methods(host.metadata, query=self._answer),
        )
        self.host = downloads.with_backoff(refusing)

    def _answer(self, *_arguments: object) -> None:
        self.requests += 1
        if self.error:
            raise self.error

    def repeat(self, request: Request, rounds: int, interval_s: float = 5) -> str:
        """Make a request in each round, as a loop does; return the last error."""
        for _ in range(rounds):
            with pytest.raises(HostError) as raised:
                request(self.host)
            self.machine.clock.t += interval_s
        return str(raised.value)


@pytest.mark.parametrize(
    ("make_request", "way_round"),
    [
        (pull, "`sudo docker login`; or in the spec, name a mirror in consul.image"),
        (lambda host: host.images.id("quay.io/consul:2"), "`sudo docker login quay.io`"),
        (lambda host: host.system_engine.pull_image("swarm:1", lambda: None), "under swarm"),
        (fetch("https://files.example/consul.tar"), "give its path in the spec"),
        (lambda host: host.metadata.query(), "write the values into the spec"),
    ],
    ids=["pull", "look-up", "pull-by-the-system-engine", "download", "metadata"],
)
def test_an_hour_of_rounds_sends_few_requests(make_request: Request, way_round: str) -> None:
    outside = Outside()
    message = outside.repeat(make_request, 720)
    assert QUICK_ATTEMPTS < outside.requests < 20
    assert "429 Too Many Requests; no retry before " in message
    assert way_round in message
    outside.error = None
    outside.machine.clock.t += MAX_WAIT_S
    make_request(outside.host)


def test_the_first_attempts_do_not_wait_and_a_success_brings_them_back() -> None:
    outside = Outside()
    error = outside.error
    outside.repeat(pull, 100, interval_s=0)
    assert outside.requests == QUICK_ATTEMPTS
    outside.machine.clock.t += downloads.MIN_WAIT_S
    outside.error = None
    pull(outside.host)
    outside.error = error
    outside.repeat(pull, 100, interval_s=0)
    assert outside.requests == 2 * QUICK_ATTEMPTS + 1


@pytest.mark.parametrize(
    "location", ["/media/consul.tar", f"http://server1:{port_numbers.FILES_PORT}/a"]
)
def test_a_file_of_the_cluster_is_asked_for_in_each_round(location: str) -> None:
    outside = Outside()
    outside.repeat(fetch(location), 100)
    assert outside.requests == 100


@pytest.mark.parametrize(("retry_after_s", "rounds"), [(3600, 720), (1e12, 6 * 720)])
def test_retry_after_is_honoured_for_up_to_six_hours(retry_after_s: float, rounds: int) -> None:
    outside = Outside()
    outside.error = HostError("pull", "it", "429", retry_after_s=retry_after_s)
    outside.repeat(pull, rounds - 1)
    assert outside.requests == 1
    outside.repeat(pull, 3)
    assert outside.requests == 2


@pytest.mark.parametrize("edited", downloads.SETTINGS, ids=str)
def test_another_spec_or_login_ends_the_wait(edited: Path) -> None:
    outside = Outside()
    outside.error = HostError("pull", "it", "429", retry_after_s=3600)
    outside.repeat(pull, 10)
    outside.machine.files.write(edited, "edited", 0o600)
    outside.repeat(pull, 10)
    assert outside.requests == 2


def test_the_log_has_a_line_for_each_attempt_and_no_signature(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO)
    outside = Outside()
    cause = f"Max retries exceeded with url: {SIGNED.removeprefix('https://files.example')} (reset)"
    outside.error = HostError("fetch", SIGNED, cause)
    retries = QuietRetries()
    message = outside.repeat(lambda host: retries(Fetch(SIGNED, FILE, "0"), host), 720)
    assert "https://files.example/consul.tar: Max retries exceeded" in message
    assert "canary" not in message + caplog.text
    assert outside.requests <= len(caplog.records) < 2 * outside.requests
