"""Notices, from a stand-in for the providers' metadata services."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from nodeagent.machine.adapters.notices import Notices

Pages = dict[tuple[str, str], str]  # by the path, and the header without which it is refused

TOKEN: Pages = {("/latest/api/token", "X-aws-ec2-metadata-token-ttl-seconds"): "session"}
SPOT = ("/latest/meta-data/spot/instance-action", "X-aws-ec2-metadata-token")
GROUP = ("/latest/meta-data/autoscaling/target-lifecycle-state", "X-aws-ec2-metadata-token")
PREEMPTED = ("/computeMetadata/v1/instance/preempted", "Metadata-Flavor")


def azure(kind: str, machine: str) -> Pages:
    events = {"Events": [{"EventType": kind, "Resources": [machine]}]}
    return {
        ("/metadata/scheduledevents", "Metadata"): json.dumps(events),
        ("/metadata/instance/compute/name", "Metadata"): "this",
    }


@pytest.fixture
def pages() -> Pages:
    return {}


@pytest.fixture
def notices(pages: Pages) -> Iterator[Notices]:
    class Service(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            path = self.path.partition("?")[0]
            texts = [pages[path, name] for name in self.headers if (path, name) in pages]
            self.send_response(200 if texts else 404)
            self.end_headers()
            self.wfile.write("".join(texts).encode())

        def do_PUT(self) -> None:
            self.do_GET()

    with ThreadingHTTPServer(("127.0.0.1", 0), Service) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield Notices("127.0.0.1", server.server_port)
        server.shutdown()


@pytest.mark.parametrize(
    ("given", "notice"),
    [
        pytest.param({}, None, id="another-provider"),
        pytest.param({PREEMPTED: "<html>"}, None, id="something-else-answers"),
        pytest.param({**TOKEN, GROUP: "InService"}, "", id="aws"),
        pytest.param({**TOKEN, SPOT: '{"action": "stop"}'}, "stop of a spot instance", id="spot"),
        pytest.param({**TOKEN, GROUP: "Terminated"}, "its group shrinks", id="aws-group"),
        pytest.param({PREEMPTED: "FALSE"}, "", id="google"),
        pytest.param({PREEMPTED: "TRUE"}, "it is preempted", id="google-preempted"),
        pytest.param(azure("Preempt", "this"), "Preempt is scheduled", id="azure"),
        pytest.param(azure("Preempt", "another"), "", id="azure-another-machine"),
        pytest.param(azure("Freeze", "this"), "", id="azure-for-seconds"),
    ],
)
def test_a_notice(notices: Notices, pages: Pages, given: Pages, notice: str | None) -> None:
    pages |= given
    assert notices.ask() == notice


def test_a_notice_holds_while_the_service_fails(notices: Notices, pages: Pages) -> None:
    pages[PREEMPTED] = "TRUE"
    assert notices.ask()
    pages.clear()
    assert notices.ask() == "it is preempted"
