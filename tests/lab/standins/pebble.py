"""Pebble, the test CA that takes the place of Let's Encrypt. It asks the lab's DNS server."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path

from tests.lab.rig import host, images
from tests.lab.rig.lab import GATEWAY, Lab, is_listening_on

ACME_PORT, ROOTS_PORT = 14000, 15000
DIRECTORY = f"https://{GATEWAY}:{ACME_PORT}/dir"


def certificate() -> Path:
    """The certificate of Pebble's own port, which its clients have to trust."""

    def build(part: Path) -> None:
        part.mkdir()
        host.run(
            *("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "3650"),
            *("-subj", "/CN=pebble", "-addext", f"subjectAltName=IP:{GATEWAY}"),
            *("-keyout", part / "key.pem", "-out", part / "cert.pem"),
        )

    return images.stored("acme-keys", [GATEWAY], build) / "cert.pem"


@contextlib.contextmanager
def started(lab: Lab, home: Path) -> Iterator[None]:
    """Run it, and save the root of the certificates that it issues as `home`/root.crt."""
    host.prepare(packages={"pebble": "/usr/bin/pebble"})
    settings = {
        "listenAddress": f"{GATEWAY}:{ACME_PORT}",
        "managementListenAddress": f"{GATEWAY}:{ROOTS_PORT}",
        "certificate": str(certificate()),
        "privateKey": str(certificate().with_name("key.pem")),
        "httpPort": 80,
        "tlsPort": 443,
    }
    (home / "pebble.json").write_text(json.dumps({"pebble": settings}))
    lab.start(
        "pebble",
        *("env", "PEBBLE_VA_NOSLEEP=1", "PEBBLE_WFE_NONCEREJECT=0"),
        *("pebble", "-config", home / "pebble.json", "-dnsserver", f"{GATEWAY}:53"),
        listens=lambda pid: is_listening_on(pid, "tcp", ROOTS_PORT),
    )
    try:
        root = f"https://{GATEWAY}:{ROOTS_PORT}/roots/0"
        lab.run("curl", "-sSf", "--cacert", certificate(), "--output", home / "root.crt", root)
        yield
    finally:
        lab.stop("pebble")
