"""A stand-in for a hosted registry's token server, in front of the real docker-registry.

Anybody may pull the repositories below `public/`, and the accounts in a file may do everything.
As at ghcr.io, a wrong login is refused even for a public repository (dexidp/dex#2672). The protocol
is https://distribution.github.io/distribution/spec/auth/token/.
"""

from __future__ import annotations

import base64
import contextlib
import json
import sys
import time
import urllib.parse
from collections.abc import Iterator, Mapping
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import padding, rsa

from tests.lab.rig import host
from tests.lab.rig.lab import GATEWAY, Lab, is_listening_on

PORT = 5444
REFUSAL = "this token has expired"
_NAME = "lab"  # of the service and of the issuer


@contextlib.contextmanager
def started(lab: Lab, directory: Path, *accounts: str) -> Iterator[Mapping[str, object]]:
    """Serve tokens to these `NAME:PASSWORD`; gives the registry's setting `auth`."""
    (directory / "token-accounts").write_text("\n".join(accounts), "utf-8")
    files = ("-keyout", directory / "token.key", "-out", directory / "token.crt")
    host.run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=lab", *files)
    lab.start(
        "tokens",
        *("env", f"PYTHONPATH={Path(__file__).parents[3]}", sys.executable, "-m", __name__),
        directory,
        listens=lambda pid: is_listening_on(pid, "tcp", PORT),
    )
    realm, bundle = f"http://{GATEWAY}:{PORT}/token", str(directory / "token.crt")
    try:
        yield {
            "token": {"realm": realm, "service": _NAME, "issuer": _NAME, "rootcertbundle": bundle}
        }
    finally:
        lab.stop("tokens")


def _token(directory: Path, scopes: list[str], *, is_logged_in: bool) -> str:
    """A JSON Web Token with as much of these scopes as the client may have."""
    access = []
    for scope in scopes:
        kind, name, actions = scope.split(":")
        if is_logged_in or name.startswith("public/"):
            allowed = actions.split(",") if is_logged_in else ["pull"]
            access.append({"type": kind, "name": name, "actions": allowed})
    certificate = x509.load_pem_x509_certificate((directory / "token.crt").read_bytes())
    chain = [base64.b64encode(certificate.public_bytes(serialization.Encoding.DER)).decode()]
    claims = {"iss": _NAME, "aud": _NAME, "exp": int(time.time()) + 300, "access": access}
    parts = ({"typ": "JWT", "alg": "RS256", "x5c": chain}, claims)
    signed = b".".join(_encoded(json.dumps(part).encode()) for part in parts)
    key = serialization.load_pem_private_key((directory / "token.key").read_bytes(), None)
    assert isinstance(key, rsa.RSAPrivateKey)
    return (
        signed + b"." + _encoded(key.sign(signed, padding.PKCS1v15(), hashes.SHA256()))
    ).decode()


def _encoded(content: bytes) -> bytes:
    return base64.urlsafe_b64encode(content).rstrip(b"=")


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        directory = Path(sys.argv[1])
        accounts = (directory / "token-accounts").read_text("utf-8").splitlines()
        login = base64.b64decode(self.headers.get("Authorization", "").removeprefix("Basic "))
        if login and login.decode() not in accounts:
            self._answer(403, {"errors": [{"code": "DENIED", "message": REFUSAL}]})
            return
        scopes = urllib.parse.parse_qs(urllib.parse.urlsplit(self.path).query).get("scope", [])
        self._answer(200, {"token": _token(directory, scopes, is_logged_in=bool(login))})

    def _answer(self, status: int, content: object) -> None:
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(content).encode())


if __name__ == "__main__":
    ThreadingHTTPServer((GATEWAY, PORT), _Handler).serve_forever()
