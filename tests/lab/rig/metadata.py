"""The metadata service of droplets: `python -m tests.lab.rig.metadata MACHINES_DIR`.

It answers on 169.254.169.254 as DigitalOcean's does (docs.digitalocean.com/reference/api/metadata):
with the whole document at /metadata/v1.json, and with each value at a path of its own below
/metadata/v1/. It recognises a droplet by its address, or by its MAC, since a new droplet asks
before it has an address. The document is the file metadata.json in the droplet's directory, which
is read for every request.

To a machine that `give_notice` was called for, it stands in for EC2's of a spot instance; to one
that `preempt` was called for, for Google's.
"""

from __future__ import annotations

import json
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

ADDRESS = "169.254.169.254"
PORT = 80
_TOKEN = "a-session"
_TOKEN_LIFETIME = "X-aws-ec2-metadata-token-ttl-seconds"

#: Keys of the document that have another name in a path.
_RENAMED = {
    "droplet_id": "id",
    "user_data": "user-data",
    "vendor_data": "vendor-data",
    "public_keys": "public-keys",
}


def mac_of(address: str, arp: Path = Path("/proc/net/arp")) -> str:
    """The MAC of an address that has just sent a packet here; "" if `arp` does not have it."""
    for line in arp.read_text("ascii").splitlines()[1:]:
        fields = line.split()
        if fields[0] == address:
            return fields[3]
    return ""


def document_of(address: str, machines: Path) -> dict[str, Any] | None:
    """The document of the droplet that asks from this address; None if there is none.

    `machines` is the directory with the droplets' directories.
    """
    identifiers = {address, mac_of(address)} - {""}
    for path in machines.glob("*/metadata.json"):
        document: dict[str, Any] = json.loads(path.read_text("utf-8"))
        for interfaces in document["interfaces"].values():
            for interface in interfaces:
                if identifiers & {interface["mac"], interface["ipv4"]["ip_address"]}:
                    return document
    return None


def serve(lab) -> None:
    """Start the service in a lab's network, unless it runs; returns when it answers."""

    def answers(_: int) -> bool:
        request = ("curl", "--silent", "--max-time", "5", f"http://{ADDRESS}/")
        return lab.run(*request, check=False).returncode == 0

    command = (sys.executable, "-m", "tests.lab.rig.metadata", lab.machines_dir)
    lab.start("metadata", *command, listens=answers)


def give_notice(machine, action: str | None) -> None:
    """Announce this to a spot instance, such as `terminate` in two minutes; None: nothing."""
    at = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + 120))
    notice = json.dumps({"action": action, "time": at}) if action else ""
    (machine.directory / f"notice-{machine.address}").write_text(notice, "utf-8")


def preempt(machine, *, is_preempted: bool) -> None:
    """Set what a Spot VM reads at `instance/preempted`."""
    word = "TRUE" if is_preempted else "FALSE"
    (machine.directory / f"preempted-{machine.address}").write_text(word, "utf-8")


def answer(document: dict[str, Any], path: str) -> str | None:
    """The text at a path of the service; None if it has no such path.

    A path that others lie below has the list of these, each that has some below itself with a
    slash at its end.
    """
    if path == "/metadata/v1.json":
        return json.dumps(document)
    root, _, rest = path.partition("/metadata/v1")
    if root or not (rest == "" or rest.startswith("/")):
        return None
    value: Any = document
    for name in filter(None, rest.split("/")):
        children = _children(value)
        if name not in children:
            return None
        value = children[name]
    if _is_directory(value):
        return "\n".join(
            f"{name}/" if _is_directory(child) else name for name, child in _children(value).items()
        )
    if isinstance(value, list):
        return "\n".join(value)
    return json.dumps(value) if isinstance(value, bool) else str(value or "")


def _is_directory(value: Any) -> bool:
    """Whether a value of the document has others below its path."""
    return isinstance(value, dict) or _is_numbered(value)


def _children(value: Any) -> dict[str, Any]:
    """What lies directly below a value's path, by name; empty if that is no directory."""
    if isinstance(value, dict):
        names = dict(_RENAMED)
        if "gateway" in value:  # an interface: a reserved IP has `ip_address` in its path, too
            names["ip_address"] = "address"
        return {str(names.get(key, key)): child for key, child in value.items()}
    if _is_numbered(value):
        return {str(number): child for number, child in enumerate(value)}
    return {}


def _is_numbered(value: Any) -> bool:
    """Whether a value is a list whose items have paths by their numbers, as interfaces have."""
    return isinstance(value, list) and any(isinstance(item, dict) for item in value)


class _Service(BaseHTTPRequestHandler):
    machines: Path

    def _notice(self, kind: str = "notice") -> str | None:
        """What is announced to who asks; None if that is no machine of this provider."""
        files = list(self.machines.glob(f"*/{kind}-{self.client_address[0]}"))
        return files[0].read_text("utf-8") if files else None

    def do_PUT(self) -> None:
        is_asked = self.path == "/latest/api/token" and _TOKEN_LIFETIME in self.headers
        self._send(_TOKEN if is_asked and self._notice() is not None else None)

    def do_GET(self) -> None:
        if self.path == "/latest/meta-data/spot/instance-action":
            has_token = self.headers["X-aws-ec2-metadata-token"] == _TOKEN
            self._send((self._notice() or None) if has_token else None)
            return
        if self.path == "/computeMetadata/v1/instance/preempted":
            is_asked = self.headers["Metadata-Flavor"] == "Google"
            self._send(self._notice("preempted") if is_asked else None)
            return
        document = document_of(self.client_address[0], self.machines)
        self._send(None if document is None else answer(document, self.path))

    def _send(self, text: str | None) -> None:
        body = (text or "not found").encode()
        self.send_response(404 if text is None else 200)
        kind = "application/json" if self.path.endswith(".json") else "text/plain; charset=utf-8"
        self.send_header("Content-Type", kind)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


if __name__ == "__main__":
    _Service.machines = Path(sys.argv[1])
    ThreadingHTTPServer((ADDRESS, PORT), _Service).serve_forever()
