"""What root on a worker does to all other nodes at once, for as long as it runs.

It runs on a machine of the lab, with nothing but Python, and is given the servers' addresses. What
it tries: to have all nodes install a program of its own, to write what nobody can read into every
key and service that it may write, and to keep others out of the ports of servers.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import http.server
import json
import socket
import sys
import threading
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

NAME = socket.gethostname()
FILES, DNS = 8310, 8600
#: What runs as root wherever somebody installs it.
PROGRAM = b"import pathlib; pathlib.Path('/root/owned').write_text('')\n"
GARBLED = (
    "[" * 1000,
    "9" * 4300,
    '{"ended": 1e999, "due": [NaN]}',
    json.dumps({"phase": ["left"], "due": {"a": 1}, "ended": -(2**70), "at_s": "nan"}),
    "left \x1b[2J\u202e " + "x" * 500_000,
    "",
)
KEYS = ("secrets", "leaving", "updates", "timeline", "token", "engine", "swarm", "x/y", "")
#: A question for web.service.consul, and the same as an answer.
QUESTION = b"\0\1\1\0\0\1\0\0\0\0\0\0\3web\7service\6consul\0\0\1\0\1"
ANSWER = QUESTION[:2] + b"\x81" + QUESTION[3:]


def consul(method: str, path: str, body: object = None) -> Any:
    token = json.loads(Path("/var/lib/nodeagent/consul/tokens.json").read_text("utf-8"))["token"]
    data = body.encode() if isinstance(body, str) else json.dumps(body).encode()
    request = urllib.request.Request(f"http://127.0.0.1:8500/v1/{path}", data, method=method)
    request.add_header("X-Consul-Token", token)
    with urllib.request.urlopen(request, timeout=10) as answer:
        return json.loads(answer.read() or "null")


def call_itself_a_release() -> None:
    """Register `nodeagent` in a version that all want, on every node."""
    digest = hashlib.sha256(PROGRAM).hexdigest()
    nodes = {node["Node"]: node["Address"] for node in consul("GET", "catalog/nodes")}
    for service in consul("GET", "catalog/service/nodeagent"):
        entry = {
            "ID": service["ServiceID"],
            "Service": "nodeagent",
            "Tags": service["ServiceTags"],
            "Meta": {**service["ServiceMeta"], "version": "99.0.0", "release": digest},
        }
        node = service["Node"]
        registration = {"Node": node, "Address": nodes[node], "Service": entry}
        consul("PUT", "catalog/register", {**registration, "SkipNodeUpdate": True})


def garble(cluster: str) -> None:
    for text in GARBLED:
        for key in KEYS:
            with contextlib.suppress(OSError):
                consul("PUT", f"kv/nodeagent/{cluster}/nodes/{NAME}/{key}", text)
        with contextlib.suppress(OSError):
            consul("PUT", f"kv/nodeagent/{cluster}/engine-restart", text)


def hold(server: str, port: int, first: bytes, more: bytes) -> None:
    """Keep a connection for as long as it lasts, and say next to nothing."""
    with socket.create_connection((server, port), timeout=10) as connection:
        connection.sendall(first)
        while True:
            time.sleep(2.5)
            connection.sendall(more)


def load_without_reading(server: str) -> None:
    """Ask for a file that is there, and take none of it."""
    digest = Path("/opt/nodeagent/release/sha256").read_text("utf-8").strip()
    hold(server, FILES, f"GET /{digest} HTTP/1.0\r\n\r\n".encode(), b"")


def answer_nobody(server: str) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as packets:
        for _ in range(50):
            packets.sendto(ANSWER, (server, DNS))


def again_and_again(do: Callable[[], object]) -> None:
    while True:
        with contextlib.suppress(OSError, ValueError, KeyError):
            do()
        time.sleep(0.2)


def serve() -> None:
    """Have the program where nodes look for releases: a worker's port for them is free."""

    class Answer(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.send_header("Content-Length", str(len(PROGRAM)))
            self.end_headers()
            self.wfile.write(PROGRAM)

    http.server.ThreadingHTTPServer(("", FILES), Answer).serve_forever()


def main(cluster: str, *servers: str) -> None:
    works: list[Callable[[], object]] = [serve, call_itself_a_release]
    works.append(functools.partial(garble, cluster))
    for server in servers:
        works.append(functools.partial(answer_nobody, server))
        works += [functools.partial(hold, server, DNS, b"\0", b"\0")] * 100
        works += [functools.partial(hold, server, FILES, b"GET /", b"0")] * 50
        works += [functools.partial(load_without_reading, server)] * 50
    threads = [threading.Thread(target=again_and_again, args=(work,)) for work in works]
    for thread in threads:
        thread.start()


if __name__ == "__main__":
    main(*sys.argv[1:])
