"""DigitalOcean's metadata service, as any droplet can ask it.

The service answers with one JSON object, which has the user-data, too. Time and size are limited:
on another cloud, or on none, anything may answer at this address, and must not hold the node up.
"""

from __future__ import annotations

import contextlib
import http.client
import ipaddress
import re
import time
from typing import Any

from nodeagent import paths
from nodeagent.errors import HostError, NoAnswer
from nodeagent.machine import json_text
from nodeagent.machine.model import Droplet

PATH = "/metadata/v1.json"
CONNECT_S = 2.0  # for the connection, and for each wait for more of the answer
WHOLE_S = 5.0  # for the whole answer
# User-data of 64 KiB and the vendor's beside it, each character written as \\u00XX at worst.
MAX_BYTES = 1 << 20
CHUNK_BYTES = 1 << 16


class MetadataService:
    """Asks the service once for each call of `ask`."""

    def __init__(
        self, address: str = paths.METADATA_ADDRESS, port: int = 80, *, within_s: float = WHOLE_S
    ) -> None:
        self._address = address
        self._port = port
        self._within_s = within_s

    def query(self) -> Droplet:
        """Return what the service says of this machine.

        Raises HostError if nothing answers, or not as DigitalOcean's documentation has it.
        """
        timeout_s = min(CONNECT_S, self._within_s)
        connection = http.client.HTTPConnection(self._address, self._port, timeout=timeout_s)
        try:
            with contextlib.closing(connection):
                text = self._get(connection)
                return droplet(json_text.parse(text))
        except (OSError, http.client.HTTPException, ValueError) as error:
            raise HostError("ask", "the metadata service", error) from error

    def _get(self, connection: http.client.HTTPConnection) -> bytes:
        """Return the answer's text.

        Raises NoAnswer when it takes too long, and ValueError when it is an error or too big.
        """
        end = time.monotonic() + self._within_s
        connection.request("GET", PATH)
        answer = connection.getresponse()
        if answer.status != http.client.OK:
            raise ValueError(f"{answer.status} {answer.reason}")
        text = b""
        while chunk := answer.read1(CHUNK_BYTES):
            text += chunk
            if len(text) > MAX_BYTES:
                raise ValueError(f"its answer is longer than {MAX_BYTES} bytes")
            if time.monotonic() > end:
                raise NoAnswer("ask", "the metadata service", self._within_s)
        return text


def droplet(answer: Any) -> Droplet:
    """Read the service's answer (https://docs.digitalocean.com/reference/api/metadata/).

    Raises ValueError when it has another form.

    Only `private` is a network of the droplet's own: the public interface's anchor address takes
    what is sent to a reserved IP, which may be another droplet's tomorrow.
    """
    match answer:
        case {"region": str(region), "interfaces": {**interfaces}}:
            if not re.fullmatch(r"[a-z0-9-]{1,40}", region):
                raise ValueError(f"it names the region {region[:60]!r}")
        case _:
            raise ValueError("its answer names no region and no interfaces")
    match interfaces.get("private"):
        case None | []:
            return Droplet(region, "")
        case [{"ipv4": {"ip_address": str(address)}}, *_]:
            return Droplet(region, str(ipaddress.IPv4Address(address)))
        case _:
            raise ValueError("it names a private interface without an IPv4 address")
