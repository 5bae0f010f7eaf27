"""Reads this machine's metadata and termination notices from the provider's metadata service."""

from __future__ import annotations

import contextlib
import datetime
import http.client
import ipaddress
import re
import time
from collections.abc import Callable, Mapping
from typing import Any

from nodeagent.core import json_text
from nodeagent.core.errors import HostError, NoAnswer
from nodeagent.core.port_numbers import METADATA_ADDRESS
from nodeagent.machine.model import Droplet, TerminationNotice

# -- DigitalOcean metadata
#
# The service responds with one JSON object, which includes the user-data. Time and size are
# limited: on another cloud, or on none, anything may respond at this address, and must not delay
# the node.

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

    Raises ValueError if the response has a different format.

    Only `private` is a network of the droplet's own: the public interface's anchor address
    receives what is sent to a reserved IP, which can be reassigned to another droplet.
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


# -- Termination notices
#
# AWS, Google Cloud and Azure are polled. Paths, headers, values and times are taken from the
# providers' manuals and of their public clients, such as Amazon's ECS agent for
# `spot/instance-action`. None has been tested on a provider's machine.

TIMEOUT_S = 2.0
# Azure enables Scheduled Events at the first request, and may take two minutes to answer that
# (learn.microsoft.com/azure/virtual-machines/linux/scheduled-events).
FIRST_AZURE_TIMEOUT_S = 130.0
# Google's notice contains no time. The machine is powered off this long after the shutdown begins,
# by default at once (cloud.google.com/compute/docs/instances/spot#preemption-process).
GOOGLE_NOTICE_S = 30
MAX_NOTICE_BYTES = 1 << 16

_FAILURES = (OSError, http.client.HTTPException, ValueError, KeyError, TypeError, AttributeError)

_Provider = Callable[[], TerminationNotice]


class TerminationNoticePoller:
    """Detects the provider by the first valid response, and afterwards polls only that one."""

    def __init__(self, address: str = METADATA_ADDRESS, port: int = 80) -> None:
        self._address = address
        self._port = port
        self._provider: _Provider | None = None
        self._last_notice = TerminationNotice()
        self._azure_timeout_s = FIRST_AZURE_TIMEOUT_S

    def poll(self) -> TerminationNotice | None:
        """Return the current termination notice; None if none of these providers responds.

        While the machine's own provider fails to respond, its last notice is returned.
        """
        if self._provider is None:
            self._poll_first_responding(self._poll_aws, self._poll_google, self._poll_azure)
        else:
            self._poll_first_responding(self._provider)
        return self._last_notice if self._provider else None

    def poll_at_shutdown(self, *, with_azure: bool) -> TerminationNotice:
        """Return the current termination notice, without a long wait.

        Poll Azure only on a machine whose agent polls it anyway: for a day after any request, a
        restart from its portal is delayed by 15 minutes.
        """
        self._azure_timeout_s = TIMEOUT_S
        self._poll_first_responding(
            self._poll_aws, self._poll_google, *([self._poll_azure] if with_azure else [])
        )
        return self._last_notice

    def _poll_first_responding(self, *providers: _Provider) -> None:
        """Record the first provider that gives a valid response, and its notice."""
        for provider in providers:
            try:
                self._last_notice = provider()
            except TimeoutError:  # the others have the same address, and would time out too
                return
            except _FAILURES:
                continue
            self._provider = provider
            return

    def _poll_aws(self) -> TerminationNotice:
        lifetime = {"X-aws-ec2-metadata-token-ttl-seconds": "60"}
        token = {
            "X-aws-ec2-metadata-token": self._get_required("/latest/api/token", lifetime, "PUT")
        }
        text = self._get("/latest/meta-data/spot/instance-action", token)
        if text is not None:
            action = json_text.parse(text)
            deadline = _parse_deadline(action.get("time"), "%Y-%m-%dT%H:%M:%SZ")
            return TerminationNotice(f"{action['action'][:20]} of a spot instance", deadline)
        # There is no deadline: only the Auto Scaling API knows how long a lifecycle hook waits.
        state = self._get("/latest/meta-data/autoscaling/target-lifecycle-state", token) or ""
        if state.startswith("Warmed:"):
            return TerminationNotice("it goes to its group's warm pool")
        return TerminationNotice("its group shrinks" if state == "Terminated" else "")

    def _poll_google(self) -> TerminationNotice:
        value = self._get_required(
            "/computeMetadata/v1/instance/preempted", {"Metadata-Flavor": "Google"}
        )
        preempted = TerminationNotice("it is preempted", time.time() + GOOGLE_NOTICE_S)
        return {"TRUE": preempted, "FALSE": TerminationNotice()}[value]

    def _poll_azure(self) -> TerminationNotice:
        """Return the earliest event. The list includes events of the group's other machines."""
        header = {"Metadata": "true"}
        path = "/metadata/scheduledevents?api-version=2020-07-01"
        text = self._get_required(path, header, timeout_s=self._azure_timeout_s)
        self._azure_timeout_s = TIMEOUT_S
        notices = []
        for event in json_text.parse(text)["Events"]:
            if event["EventType"] not in ("Preempt", "Terminate", "Redeploy"):
                continue
            path = "/metadata/instance/compute/name?api-version=2021-02-01&format=text"
            if self._get_required(path, header) in event["Resources"]:
                deadline = _parse_deadline(event.get("NotBefore"), "%a, %d %b %Y %H:%M:%S GMT")
                notices.append(TerminationNotice(f"{event['EventType']} is scheduled", deadline))
        return min(notices, key=lambda notice: notice.deadline, default=TerminationNotice())

    def _get_required(
        self,
        path: str,
        headers: Mapping[str, str],
        method: str = "GET",
        timeout_s: float = TIMEOUT_S,
    ) -> str:
        """Return the text at a path; raises ValueError if the service has none."""
        text = self._get(path, headers, method, timeout_s)
        if text is None:
            raise ValueError(f"there is no {path}")
        return text

    def _get(
        self,
        path: str,
        headers: Mapping[str, str],
        method: str = "GET",
        timeout_s: float = TIMEOUT_S,
    ) -> str | None:
        """Return the text at a path; None if the service has none."""
        connection = http.client.HTTPConnection(self._address, self._port, timeout=timeout_s)
        with contextlib.closing(connection):
            connection.request(method, path, headers=dict(headers))
            response = connection.getresponse()
            if response.status == http.client.NOT_FOUND:
                return None
            if response.status != http.client.OK:
                raise ValueError(f"{response.status} {response.reason}")
            return response.read(MAX_NOTICE_BYTES).decode("utf-8").strip()


def _parse_deadline(text: object, time_format: str) -> float:
    """Return a UTC time as seconds since 1970; the current time if it cannot be parsed.

    Azure leaves the time empty once its event has started.
    """
    try:
        naive = datetime.datetime.strptime(str(text), time_format)
    except ValueError:
        return time.time()
    return naive.replace(tzinfo=datetime.timezone.utc).timestamp()
