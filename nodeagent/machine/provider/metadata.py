"""Queries DigitalOcean's metadata service.

The service responds with one JSON object, which includes the user-data. Time and size are limited:
on another cloud, or on none, anything may respond at this address, and must not delay the node.
"""

from __future__ import annotations

import contextlib
import http.client
import ipaddress
import re
import time
from typing import Any

from nodeagent.core import json_text
from nodeagent.core.errors import HostError, NoAnswer
from nodeagent.core.port_numbers import METADATA_ADDRESS
from nodeagent.machine.model import Droplet

PATH = "/metadata/v1.json"
READ_TIMEOUT_S = 2.0  # for the connection, and for each read
TOTAL_TIMEOUT_S = 5.0
# 64 KiB of user-data plus the vendor-data, with each character written as \\u00XX at worst.
MAX_BYTES = 1 << 20
CHUNK_BYTES = 1 << 16


class MetadataService:
    """A client of the service, without a cache."""

    def __init__(
        self,
        address: str = METADATA_ADDRESS,
        port: int = 80,
        *,
        within_s: float = TOTAL_TIMEOUT_S,
    ) -> None:
        self._address = address
        self._port = port
        self._within_s = within_s

    def query(self) -> Droplet:
        """Return this machine's region and private address.

        Raises HostError if there is no response, or it is not as DigitalOcean documents it.
        """
        timeout_s = min(READ_TIMEOUT_S, self._within_s)
        connection = http.client.HTTPConnection(self._address, self._port, timeout=timeout_s)
        try:
            with contextlib.closing(connection):
                text = self._read_body(connection)
                return _parse_droplet(json_text.parse(text))
        except (OSError, http.client.HTTPException, ValueError) as error:
            raise HostError("ask", "the metadata service", error) from error

    def _read_body(self, connection: http.client.HTTPConnection) -> bytes:
        """Return the response's body.

        Raises NoAnswer when it takes too long, and ValueError when it is an error or too big.
        """
        deadline = time.monotonic() + self._within_s
        connection.request("GET", PATH)
        response = connection.getresponse()
        if response.status != http.client.OK:
            raise ValueError(f"{response.status} {response.reason}")
        text = b""
        while chunk := response.read1(CHUNK_BYTES):
            text += chunk
            if len(text) > MAX_BYTES:
                raise ValueError(f"its answer is longer than {MAX_BYTES} bytes")
            if time.monotonic() > deadline:
                raise NoAnswer("ask", "the metadata service", self._within_s)
        return text


def _parse_droplet(metadata: Any) -> Droplet:
    """Parse the service's response (https://docs.digitalocean.com/reference/api/metadata/).

    Raises ValueError when it has another form.

    Only `private` is a network of the droplet's own: the public interface's anchor address
    receives what is sent to a reserved IP, which may be another droplet's tomorrow.
    """
    match metadata:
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
