"""Polls the metadata services of AWS, Google Cloud and Azure for termination notices.

Paths, headers, values and times are those of the providers' manuals and of their public clients,
such as Amazon's ECS agent for `spot/instance-action`. None has been tried on a provider's machine.
"""

from __future__ import annotations

import contextlib
import datetime
import http.client
import time
from collections.abc import Callable, Mapping

from nodeagent.core import json_text
from nodeagent.core.port_numbers import METADATA_ADDRESS
from nodeagent.machine.model import TerminationNotice

TIMEOUT_S = 2.0
# Azure enables Scheduled Events at the first request, and may take two minutes to answer that
# (learn.microsoft.com/azure/virtual-machines/linux/scheduled-events).
FIRST_AZURE_TIMEOUT_S = 130.0
# Google's notice has no time in it. The machine is powered off this long after the shutdown begins,
# by default at once (cloud.google.com/compute/docs/instances/spot#preemption-process).
GOOGLE_NOTICE_S = 30
MAX_BYTES = 1 << 16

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
        """Return the earliest event. The list also has the events of the group's other machines."""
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
            return response.read(MAX_BYTES).decode("utf-8").strip()


def _parse_deadline(text: object, time_format: str) -> float:
    """Return a UTC time as seconds since 1970; the current time if it cannot be parsed.

    Azure leaves the time empty once its event has started.
    """
    try:
        naive = datetime.datetime.strptime(str(text), time_format)
    except ValueError:
        return time.time()
    return naive.replace(tzinfo=datetime.timezone.utc).timestamp()
