"""A stand-in for storage that refuses some requests, in front of a real REST server for restic.

Usage: capped_storage.py ADDRESS PORT SERVER_PORT FILE. A request whose method and path match the
regular expression in FILE gets the status 403. Backblaze B2 answers so to each read once its daily
cap is reached, and still takes writes (restic issues 4832 and 4848).
"""

from __future__ import annotations

import http.client
import re
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path


class Handler(BaseHTTPRequestHandler):
    def forward(self) -> None:
        _, address, _, port, file = sys.argv
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if "Transfer-Encoding" in self.headers:  # since 0.17, restic sends an empty body so
            assert self.rfile.read(5) == b"0\r\n\r\n"
            del self.headers["Transfer-Encoding"]
        refused = Path(file).read_text(encoding="utf-8")
        if refused and re.match(refused, f"{self.command} {self.path}"):
            self.send_error(http.client.FORBIDDEN)
            return
        connection = http.client.HTTPConnection(address, int(port), timeout=60)
        connection.request(self.command, self.path, body, dict(self.headers))
        response = connection.getresponse()
        self.send_response_only(response.status)
        for name, value in response.getheaders():
            if name.lower() != "transfer-encoding":
                self.send_header(name, value)
        self.end_headers()
        self.wfile.write(response.read())

    do_GET = do_HEAD = do_POST = do_DELETE = forward


if __name__ == "__main__":
    ThreadingHTTPServer((sys.argv[1], int(sys.argv[2])), Handler).serve_forever()
