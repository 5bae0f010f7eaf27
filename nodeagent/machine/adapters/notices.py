"""The notices that providers give before they take a machine away, by their metadata services.

Paths, headers and words are those that public clients of these services use, such as Amazon's ECS
agent for `spot/instance-action`. None has been tried on a provider's machine.
"""

from __future__ import annotations

import contextlib
import http.client
from collections.abc import Callable, Mapping

from nodeagent import paths
from nodeagent.machine import json_text

TIMEOUT_S = 2.0
MOST_BYTES = 1 << 16

_FAILURES = (OSError, http.client.HTTPException, ValueError, KeyError, TypeError, AttributeError)


class Notices:
    """Finds out by the first answer which provider this is, and asks only that one afterwards."""

    def __init__(self, address: str = paths.METADATA_ADDRESS, port: int = 80) -> None:
        self._address = address
        self._port = port
        self._ask_own: Callable[[], str] | None = None
        self._last = ""

    def ask(self) -> str | None:
        """Return what is announced: "" for nothing, None where none of these providers answers.

        While the machine's own provider fails to answer, its last word holds.
        """
        for ask in [self._ask_own] if self._ask_own else [self._aws, self._google, self._azure]:
            with contextlib.suppress(*_FAILURES):
                self._last = ask()
                self._ask_own = ask
                break
        return self._last if self._ask_own else None

    def _aws(self) -> str:
        lifetime = {"X-aws-ec2-metadata-token-ttl-seconds": "60"}
        token = {"X-aws-ec2-metadata-token": self._need("/latest/api/token", lifetime, "PUT")}
        action = self._get("/latest/meta-data/spot/instance-action", token)
        if action is not None:
            return f"{json_text.parse(action)['action'][:20]} of a spot instance"
        state = self._get("/latest/meta-data/autoscaling/target-lifecycle-state", token)
        return "its group shrinks" if state == "Terminated" else ""

    def _google(self) -> str:
        word = self._need("/computeMetadata/v1/instance/preempted", {"Metadata-Flavor": "Google"})
        return {"TRUE": "it is preempted", "FALSE": ""}[word]

    def _azure(self) -> str:
        """Its events are also those of other machines of the same group."""
        header = {"Metadata": "true"}
        text = self._need("/metadata/scheduledevents?api-version=2020-07-01", header)
        for event in json_text.parse(text)["Events"]:
            if event["EventType"] in ("Preempt", "Terminate", "Redeploy"):
                path = "/metadata/instance/compute/name?api-version=2021-02-01&format=text"
                if self._need(path, header) in event["Resources"]:
                    return f"{event['EventType']} is scheduled"
        return ""

    def _need(self, path: str, headers: Mapping[str, str], method: str = "GET") -> str:
        text = self._get(path, headers, method)
        if text is None:
            raise ValueError(f"there is no {path}")
        return text

    def _get(self, path: str, headers: Mapping[str, str], method: str = "GET") -> str | None:
        """Return the text at a path; None where the service has none."""
        connection = http.client.HTTPConnection(self._address, self._port, timeout=TIMEOUT_S)
        with contextlib.closing(connection):
            connection.request(method, path, headers=dict(headers))
            answer = connection.getresponse()
            if answer.status == http.client.NOT_FOUND:
                return None
            if answer.status != http.client.OK:
                raise ValueError(f"{answer.status} {answer.reason}")
            return answer.read(MOST_BYTES).decode("utf-8").strip()
