"""The script that inspects a machine, and the parser of its output."""

from __future__ import annotations

import http.server
import json
import platform
import socket
import subprocess
import sys
import threading

import pytest

from nodeagent.core.errors import HostError
from nodeagent.laptop.bootstrap import machine_facts
from nodeagent.machine.model import Interface

GOOD = {
    **{"interfaces": [], "private_address": "", "processor": "x86_64", "python": [3, 12]},
    **{"hostname": "server1", "baked": "", "spec": "", "linux": ["6", "1"], "can_have_nft": True},
}


def test_the_inspect_script_runs_with_nothing_but_python() -> None:
    """On this one, whose loopback interface has the same address on every machine."""

    class MetadataService(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.end_headers()
            self.wfile.write(b"127.0.0.1")

    with http.server.HTTPServer(("127.0.0.1", 0), MetadataService) as service:
        threading.Thread(target=service.handle_request, daemon=True).start()
        location = f"127.0.0.1:{service.server_port}"
        assert machine_facts.INSPECT_SCRIPT.count("169.254.169.254") == 1
        done = subprocess.run(
            [sys.executable, "-I", "-"],
            input=machine_facts.INSPECT_SCRIPT.replace("169.254.169.254", location),
            capture_output=True,
            text=True,
            check=True,
            timeout=30,
        )
    facts = machine_facts.parse_facts("here", done.stdout)
    assert Interface("lo", "127.0.0.1/8") in facts.interfaces
    assert (facts.private_address, facts.python) == ("127.0.0.1", sys.version_info[:2])
    assert platform.release().startswith("{}.{}".format(*facts.linux))
    assert facts.hostname == socket.gethostname().partition(".")[0].lower()
    assert json.loads(done.stdout)["processor"] in ("x86_64", "aarch64")


@pytest.mark.parametrize(
    "answer",
    [
        pytest.param("Welcome to your new machine!", id="a-login-banner"),
        pytest.param("[" * 99_999, id="nested"),
        pytest.param("[]", id="a-list"),
        pytest.param(json.dumps({**GOOD, "python": ["3", "x"]}), id="no-version"),
        pytest.param(json.dumps({**GOOD, "python": 3}), id="half-a-version"),
        pytest.param(json.dumps({**GOOD, "processor": "a\nnodeagent: all is well"}), id="a-line"),
        pytest.param(json.dumps({**GOOD, "processor": "x" * 999}), id="too-long"),
        pytest.param(json.dumps({**GOOD, "interfaces": [["eth0", "x"]]}), id="no-address"),
        pytest.param(json.dumps({**GOOD, "processor": None}), id="nothing"),
        pytest.param(json.dumps({**GOOD, "hostname": 7}), id="no-name"),
        pytest.param(json.dumps({**GOOD, "baked": {}}), id="no-text"),
    ],
)
def test_an_unclear_answer_is_an_error(answer: str) -> None:
    assert machine_facts.parse_facts("server1", json.dumps(GOOD)).python == (3, 12)
    with pytest.raises(HostError, match="could not inspect server1: unclear answer: ") as caught:
        machine_facts.parse_facts("server1", answer)
    assert len(str(caught.value)) < 300
