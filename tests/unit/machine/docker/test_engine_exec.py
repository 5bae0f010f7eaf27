"""`execute` closes the response, against a socket that responds as the Engine does."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

# As Python 3.13 does by itself, -X dev shows what cannot be closed.
SCRIPT = """
import gc, json, sys, threading
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingUnixStreamServer
from nodeagent.machine.docker.engine import DockerDaemon

class Engine(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def answer(self):
        self.rfile.read(int(self.headers.get("Content-Length") or 0))
        if self.path.endswith("/start"):
            self.send_response(200)
            self.end_headers()
            self.wfile.write(b"fine")
            self.close_connection = True
            return
        text = json.dumps({"Id": "1", "ExitCode": 0}).encode()
        self.send_response(200)
        self.send_header("Api-Version", "1.41")
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text)

    do_GET = do_POST = answer

    def log_message(self, *_):
        pass

path = Path(sys.argv[1])
server = ThreadingUnixStreamServer(str(path), Engine)
threading.Thread(target=server.serve_forever, daemon=True).start()
DockerDaemon(socket=path, name="it").execute("consul", "consul", "validate")
gc.collect()
print("it ran")
"""


def test_a_command_in_a_container_leaves_no_traceback_in_the_journal(tmp_path: Path) -> None:
    command = [sys.executable, "-X", "dev", "-W", "ignore", "-c", SCRIPT, str(tmp_path / "sock")]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert (ran.stdout, ran.stderr) == ("it ran\n", "")
