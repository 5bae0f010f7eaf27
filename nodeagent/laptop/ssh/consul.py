"""Reads and writes Consul's keys and sessions over SSH, through a server of any release."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from nodeagent.core import json_text
from nodeagent.core.advice import advise
from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.errors import HostError
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh.cluster import RemoteCluster
from nodeagent.laptop.ssh.on_node import ConsulAnswer, ask_consul
from nodeagent.machine import polling
from nodeagent.machine.model import Entries, Entry, Op


class NoLeader(HostError):
    """On every server that answers, Consul has no leader or is not running."""


@dataclass
class RemoteConsul:
    """A Consul client that tries one server after another, and raises HostError if none answers."""

    cluster: RemoteCluster
    servers: list[Target]
    patience_s: float = 30.0  # for an election
    purpose: str = "use the maintenance lock in"  # follows "could not" in an error

    def get(self, *prefixes: str) -> Entries:
        ops = [Op("get-tree", prefix).to_json() for prefix in prefixes]
        results = self._put("txn?consistent", ops)["Results"] or ()
        return {result["KV"]["Key"]: Entry.from_api(result["KV"]) for result in results}

    def transact(self, *ops: Op) -> bool:
        """Run a transaction; return False if one of its checks fails."""
        return self._put("txn", [op.to_json() for op in ops], refusal=409) is not None

    def create_session(self, name: str, ttl_s: int) -> str:
        """Return a session without health checks, so that it outlasts a reboot of any server."""
        checks: dict[str, list[str]] = {"Checks": [], "NodeChecks": []}
        session = {"Name": name, "TTL": f"{ttl_s}s", "LockDelay": "0s", **checks}
        return str(self._put("session/create", session)["ID"])

    def renew_session(self, session: str) -> bool:
        """Return False if the session has expired."""
        return self._put(f"session/renew/{session}", refusal=404) is not None

    def destroy_session(self, session: str) -> None:
        self._put(f"session/destroy/{session}")

    def _put(self, path: str, body: object = None, *, refusal: int = 200) -> Any:
        """Return the answer's JSON; None if its status is `refusal`."""
        for _ in polling.attempts(self.cluster.clock, interval_s=2, timeout_s=self.patience_s):
            answer = self._ask_servers(path, json.dumps(body), (200, refusal))
            if isinstance(answer, ConsulAnswer):
                return json_text.parse(answer.body) if answer.status == 200 else None
            failure = answer
        raise failure

    def _ask_servers(
        self, path: str, body: str, statuses: Sequence[int]
    ) -> ConsulAnswer | HostError:
        kind, cause = HostError, ""
        for server in tuple(self.servers):
            try:
                answer = self.cluster.shell.node(server).call(ask_consul, path, body)
            except HostError:
                self.servers.sort(key=server.__eq__)  # it is asked last from now on
                continue
            if answer.status in statuses:
                return answer
            if answer.status:
                kind, cause = HostError, f"{server.name} answers {one_line(answer.body[:200])}"
            elif not cause:
                kind, cause = NoLeader, "it has no leader"
        hint = advise("see", shell_command("nodeagent", "diagnose", self.cluster.directory.path))
        return kind(self.purpose, "Consul", cause or "no server answers", hint)
