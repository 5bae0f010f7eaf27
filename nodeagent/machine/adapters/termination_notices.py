"""The notices that providers give before they take a machine away, by their metadata services.

Paths, headers, words and times are those of the providers' manuals and of their public clients,
such as Amazon's ECS agent for `spot/instance-action`. None has been tried on a provider's machine.
"""

from __future__ import annotations

import contextlib
import datetime
import http.client
import time
from collections.abc import Callable, Mapping

from nodeagent import paths
from nodeagent.machine import json_text
from nodeagent.machine.termination_notice import TerminationNotice

TIMEOUT_S = 2.0
# Azure enables Scheduled Events at the first request, and may take two minutes to answer that
# (learn.microsoft.com/azure/virtual-machines/linux/scheduled-events).
FIRST_AZURE_TIMEOUT_S = 130.0
# Google's notice has no time in it. The power goes so long after the shutdown has begun, which by
# default is at once (cloud.google.com/compute/docs/instances/spot#preemption-process).
GOOGLE_NOTICE_S = 30
MAX_BYTES = 1 << 16

_FAILURES = (OSError, http.client.HTTPException, ValueError, KeyError, TypeError, AttributeError)

_Provider = Callable[[], TerminationNotice]


class Notices:
    """Finds out by the first answer which provider this is, and asks only that one afterwards."""

    def __init__(self, address: str = paths.METADATA_ADDRESS, port: int = 80) -> None:
        self._address = address
        self._port = port
        self._own: _Provider | None = None
        self._last = TerminationNotice()
        self._azure_timeout_s = FIRST_AZURE_TIMEOUT_S

    def ask(self) -> TerminationNotice | None:
        """Return what is announced; None where none of these providers answers.

        While the machine's own provider fails to answer, its last word holds.
        """
        if self._own is None:
            self._ask_first_of(self._aws, self._google, self._azure)
        else:
            self._ask_first_of(self._own)
        return self._last if self._own else None

    def ask_at_shutdown(self, *, with_azure: bool) -> TerminationNotice:
        """Return what is announced, without a long wait.

        Azure is only for a machine whose agent asks it anyway: for a day after any request, a
        restart from its portal is delayed by 15 minutes.
        """
        self._azure_timeout_s = TIMEOUT_S
        self._ask_first_of(self._aws, self._google, *([self._azure] if with_azure else []))
        return self._last

    def _ask_first_of(self, *providers: _Provider) -> None:
        for provider in providers:
            try:
                self._last = provider()
            except TimeoutError:  # all have the same address
                return
            except _FAILURES:
                continue
            self._own = provider
            return

    def _aws(self) -> TerminationNotice:
        lifetime = {"X-aws-ec2-metadata-token-ttl-seconds": "60"}
        token = {"X-aws-ec2-metadata-token": self._need("/latest/api/token", lifetime, "PUT")}
        text = self._get("/latest/meta-data/spot/instance-action", token)
        if text is not None:
            action = json_text.parse(text)
            deadline = _deadline(action.get("time"), "%Y-%m-%dT%H:%M:%SZ")
            return TerminationNotice(f"{action['action'][:20]} of a spot instance", deadline)
        # How long a lifecycle hook waits, only the API of Auto Scaling knows.
        state = self._get("/latest/meta-data/autoscaling/target-lifecycle-state", token) or ""
        if state.startswith("Warmed:"):
            return TerminationNotice("it goes to its group's warm pool")
        return TerminationNotice("its group shrinks" if state == "Terminated" else "")

    def _google(self) -> TerminationNotice:
        word = self._need("/computeMetadata/v1/instance/preempted", {"Metadata-Flavor": "Google"})
        preempted = TerminationNotice("it is preempted", time.time() + GOOGLE_NOTICE_S)
        return {"TRUE": preempted, "FALSE": TerminationNotice()}[word]

    def _azure(self) -> TerminationNotice:
        """Return the earliest event. Its list also has those of other machines of the group."""
        header = {"Metadata": "true"}
        path = "/metadata/scheduledevents?api-version=2020-07-01"
        text = self._need(path, header, timeout_s=self._azure_timeout_s)
        self._azure_timeout_s = TIMEOUT_S
        notices = []
        for event in json_text.parse(text)["Events"]:
            if event["EventType"] not in ("Preempt", "Terminate", "Redeploy"):
                continue
            path = "/metadata/instance/compute/name?api-version=2021-02-01&format=text"
            if self._need(path, header) in event["Resources"]:
                deadline = _deadline(event.get("NotBefore"), "%a, %d %b %Y %H:%M:%S GMT")
                notices.append(TerminationNotice(f"{event['EventType']} is scheduled", deadline))
        return min(notices, key=lambda notice: notice.deadline, default=TerminationNotice())

    def _need(
        self,
        path: str,
        headers: Mapping[str, str],
        method: str = "GET",
        timeout_s: float = TIMEOUT_S,
    ) -> str:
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
        """Return the text at a path; None where the service has none."""
        connection = http.client.HTTPConnection(self._address, self._port, timeout=timeout_s)
        with contextlib.closing(connection):
            connection.request(method, path, headers=dict(headers))
            answer = connection.getresponse()
            if answer.status == http.client.NOT_FOUND:
                return None
            if answer.status != http.client.OK:
                raise ValueError(f"{answer.status} {answer.reason}")
            return answer.read(MAX_BYTES).decode("utf-8").strip()


def _deadline(text: object, form: str) -> float:
    """Return a time in UTC as s since 1970; the present for one that cannot be read.

    Azure leaves the time empty once its event has started.
    """
    try:
        naive = datetime.datetime.strptime(str(text), form)
    except ValueError:
        return time.time()
    return naive.replace(tzinfo=datetime.timezone.utc).timestamp()
