"""Termination notices, from a stand-in for the providers' metadata services."""

from __future__ import annotations

import contextlib
import json
import math
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from nodeagent.machine import provider
from nodeagent.machine.model import TerminationNotice
from nodeagent.machine.provider import TerminationNoticePoller
from tests.servers import serving

Pages = dict[tuple[str, str], str]  # by the path, and the header without which it is refused

TOKEN: Pages = {("/latest/api/token", "X-aws-ec2-metadata-token-ttl-seconds"): "session"}
SPOT = ("/latest/meta-data/spot/instance-action", "X-aws-ec2-metadata-token")
GROUP = ("/latest/meta-data/autoscaling/target-lifecycle-state", "X-aws-ec2-metadata-token")
PREEMPTED = ("/computeMetadata/v1/instance/preempted", "Metadata-Flavor")
EVENTS = "/metadata/scheduledevents"
# The times are the examples in the providers' manuals.
STOP = '{"action": "stop", "time": "2017-09-18T08:22:00Z"}'
NOT_BEFORE = "Mon, 19 Sep 2016 18:29:47 GMT"


def azure(kind: str, machine: str, not_before: str = NOT_BEFORE) -> Pages:
    later = {"EventType": "Redeploy", "NotBefore": "Fri, 01 Jan 2100 00:00:00 GMT"}
    listed = [later] if kind == "Preempt" else []
    listed.append({"EventType": kind, "NotBefore": not_before})
    events = {"Events": [{**event, "Resources": [machine]} for event in listed]}
    return {
        (EVENTS, "Metadata"): json.dumps(events),
        ("/metadata/instance/compute/name", "Metadata"): "this",
    }


@pytest.fixture
def pages() -> Pages:
    return {}


@pytest.fixture
def asked() -> list[str]:
    return []


@pytest.fixture
def delays_s() -> dict[str, float]:
    """By the path, how long the service takes to answer."""
    return {}


@pytest.fixture
def notices(
    pages: Pages, asked: list[str], delays_s: dict[str, float]
) -> Iterator[TerminationNoticePoller]:
    class Service(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            path = self.path.partition("?")[0]
            asked.append(path)
            time.sleep(delays_s.get(path, 0))  # a slow answer is what is tested
            texts = [pages[path, name] for name in self.headers if (path, name) in pages]
            with contextlib.suppress(ConnectionError):  # the client has not waited
                self.send_response(200 if texts else 404)
                self.end_headers()
                self.wfile.write("".join(texts).encode())

        def do_PUT(self) -> None:
            self.do_GET()

    with serving(ThreadingHTTPServer(("127.0.0.1", 0), Service)) as server:
        yield TerminationNoticePoller("127.0.0.1", server.server_port)


NOTHING = TerminationNotice()
WARM = TerminationNotice("it goes to its group's warm pool")


@pytest.mark.parametrize(
    ("given", "notice"),
    [
        pytest.param({}, None, id="another-provider"),
        pytest.param({PREEMPTED: "<html>"}, None, id="something-else-answers"),
        pytest.param({**TOKEN, GROUP: "InService"}, NOTHING, id="aws"),
        pytest.param(
            {**TOKEN, SPOT: STOP},
            TerminationNotice("stop of a spot instance", 1505722920),
            id="spot",
        ),
        pytest.param(
            {**TOKEN, GROUP: "Terminated"},
            TerminationNotice("its group shrinks", math.inf),
            id="aws-group",
        ),
        pytest.param({**TOKEN, GROUP: "Warmed:Stopped"}, WARM, id="aws-warm-pool-stopped"),
        pytest.param({**TOKEN, GROUP: "Warmed:Running"}, WARM, id="aws-warm-pool-running"),
        pytest.param({PREEMPTED: "FALSE"}, NOTHING, id="google"),
        pytest.param(
            azure("Preempt", "this"),
            TerminationNotice("Preempt is scheduled", 1474309787),
            id="azure-the-earlier-event",
        ),
        pytest.param(azure("Preempt", "another"), NOTHING, id="azure-another-machine"),
        pytest.param(azure("Freeze", "this"), NOTHING, id="azure-for-seconds"),
    ],
)
def test_each_providers_notice_is_read(
    notices: TerminationNoticePoller, pages: Pages, given: Pages, notice: TerminationNotice | None
) -> None:
    pages |= given
    assert notices.poll() == notice


@pytest.mark.parametrize(
    ("given", "left_s"),
    [
        pytest.param({PREEMPTED: "TRUE"}, 30, id="google"),
        pytest.param(azure("Terminate", "this", not_before=""), 0, id="azure-has-started"),
        pytest.param({**TOKEN, SPOT: '{"action": "stop", "time": 1}'}, 0, id="aws-garbled"),
    ],
)
def test_a_notice_without_a_time_gets_the_providers_usual_deadline(
    notices: TerminationNoticePoller, pages: Pages, given: Pages, left_s: int
) -> None:
    pages |= given
    before = time.time()
    notice = notices.poll_at_shutdown(with_azure=True)
    assert notice.reason
    assert before <= notice.deadline - left_s <= time.time()


def test_a_notice_holds_while_the_service_fails(
    notices: TerminationNoticePoller, pages: Pages
) -> None:
    pages[PREEMPTED] = "TRUE"
    notice = notices.poll()
    assert notice.reason == "it is preempted"
    pages.clear()
    assert notices.poll() == notice


def test_azures_first_answer_may_take_longer_than_any_other(
    notices: TerminationNoticePoller, pages: Pages, delays_s: dict[str, float]
) -> None:
    pages |= azure("Freeze", "this")
    delays_s[EVENTS] = provider.TIMEOUT_S + 0.2
    assert notices.poll() == NOTHING


def test_a_shutdown_does_not_enable_azures_events(
    notices: TerminationNoticePoller, pages: Pages, asked: list[str]
) -> None:
    pages |= azure("Preempt", "this")
    assert notices.poll_at_shutdown(with_azure=False) == NOTHING
    assert EVENTS not in asked


def test_a_shutdown_asks_a_silent_address_once(
    notices: TerminationNoticePoller, asked: list[str], delays_s: dict[str, float]
) -> None:
    delays_s["/latest/api/token"] = provider.TIMEOUT_S + 0.2
    assert notices.poll_at_shutdown(with_azure=True) == NOTHING
    assert asked == ["/latest/api/token"]
