"""The owner's servers outside the cluster: package sources, and a receiver of logs.

`python owners_server.py ADDRESS DIRECTORY` serves `DIRECTORY/HOST/` by HTTP and HTTPS, and takes
syslog over TLS. Each connection reads its certificate anew, so that a link can exchange it.
"""

from __future__ import annotations

import contextlib
import os
import socketserver
import ssl
import sys
import threading
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any
from urllib.parse import unquote

SYSLOG_PORT = 6514
#: The file with key and certificate, for each port that has TLS.
CERTIFICATES = {443: "https.pem", SYSLOG_PORT: "syslog.pem"}


class Files(BaseHTTPRequestHandler):
    """Answers without dates: apt would take an older file for the one that it has."""

    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        file = Path(self.headers.get("Host", ""), unquote(self.path).lstrip("/")).absolute()
        if ".." in file.parts or Path.cwd() not in file.parents or not file.is_file():
            self.send_error(404)
            return
        content = file.read_bytes()
        self.send_response(200)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(content)

    def do_HEAD(self) -> None:
        self.do_GET()


class Logs(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        while self.request.recv(4096):
            pass


class Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = True

    def finish_request(self, request: Any, client_address: Any) -> None:
        certificate = CERTIFICATES.get(self.server_address[1])
        with contextlib.suppress(OSError):  # a client that does not like the certificate
            if certificate is None:
                super().finish_request(request, client_address)
                return
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(certificate)
            with context.wrap_socket(request, server_side=True) as connection:
                super().finish_request(connection, client_address)
                connection.unwrap()  # apt takes an end without notice for an error


if __name__ == "__main__":
    os.chdir(sys.argv[2])
    for port, handler in ((SYSLOG_PORT, Logs), (443, Files), (80, Files)):
        threading.Thread(target=Server((sys.argv[1], port), handler).serve_forever).start()
