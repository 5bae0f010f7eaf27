"""How `deploy` takes a real Engine's words for each error of a registry."""

from __future__ import annotations

import pytest

from nodeagent.laptop.deploy import on_node
from tests.lab.rig.calls import call_on
from tests.lab.rig.host import wait_until
from tests.lab.scenarios.restored_swarm import boot

#: It answers a request for NAME:TAG with the status NAME, and the body that TAG selects.
REGISTRY = """
import http.server, json
def errors(code): return json.dumps({"errors": [{"code": code, "message": "see the manual"}]})
BODIES = {"hub": errors("TOOMANYREQUESTS"), "page": "<html>Slow down</html>", "empty": "",
          "build-429": errors("MANIFEST_UNKNOWN"), "denied": errors("DENIED")}
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        parts = self.path.split("/")
        body = BODIES.get(parts[-1], "").encode()
        self.send_response(int(parts[2] or 200))
        self.send_header("Content-Type", "application/json" if b"{" in body else "text/html")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body if self.command == "GET" else b"")
    do_HEAD = do_GET
http.server.ThreadingHTTPServer(("127.0.0.1", 5000), Handler).serve_forever()
"""


@pytest.fixture(scope="module")
def machine(lab):
    made = boot(lab, "one", "10.10.0.11")
    made.write("/root/registry.py", REGISTRY)
    made.sh("systemd-run python3 /root/registry.py")
    wait_until(lambda: made.sh("curl -sI 127.0.0.1:5000/v2/ || true"), 60, "the registry")
    yield made
    made.destroy()


@pytest.mark.parametrize(
    ("image", "is_refused"),
    [
        ("429:hub", False),
        ("429:page", False),
        ("429:empty", False),
        ("503:page", False),
        ("404:build-429", True),
        ("403:denied", True),
    ],
)
def test_a_rate_limit_is_not_a_refusal(machine, image, is_refused):
    logins = {f"127.0.0.1:5000/{image}": ""}
    [answer] = call_on(machine, on_node.ask_registries, logins).values()
    print(answer)
    assert answer["is_refused"] == is_refused, answer
