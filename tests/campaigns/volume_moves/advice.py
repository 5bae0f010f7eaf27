"""Reads what `diagnose` and the heartbeat say about volumes, and follows the printed commands."""

from __future__ import annotations

import json
import re
from typing import Any

from tests.lab.observers import diagnosis
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Machine

KEYS = "nodeagent/demo/heartbeat"


def labelled(server: Machine, volume: str) -> list[str]:
    """The nodes that have the label of a volume."""
    label = f"node.label=nodeagent.data.{volume}"
    return server.sh(f"docker node ls --filter {label} --format '{{{{.Hostname}}}}'").split()


def wait_recorded(server: Machine, volume: str, node: str) -> None:
    wait_until(lambda: labelled(server, volume) == [node], 90, f"{volume} to be recorded on {node}")


def findings(server: Machine, service: str) -> list[dict[str, Any]]:
    """The open findings about a service's data or its tasks."""
    checks = diagnosis.diagnose(server, service)[1]["checks"]
    ids = ("swarm.locations", "swarm.data", "use.tasks", "use.connections")
    return [each for each in checks if each["id"] in ids and each["status"] in ("fail", "warn")]


def only_finding(server: Machine, service: str, words: str) -> dict[str, Any]:
    def found() -> dict[str, Any] | Waiting:
        listed = findings(server, service)
        is_only = len(listed) == 1 and re.search(words, listed[0]["cause"])
        return listed[0] if is_only else Waiting(listed)

    finding = wait_until(found, 120, f"diagnose to say only {words!r}", pause_s=1)
    print(server.sh(f"nodeagent diagnose {service}", check=False, timeout_s=60))
    return finding


def heartbeat_problem(server: Machine) -> str:
    """Why the heartbeat's address is not called now. Nothing listens at that address."""
    server.sh(f"nodeagent consul kv put {KEYS}/url http://127.0.0.1:9/; nodeagent heartbeat-here")
    record = server.sh(f"nodeagent consul kv get {KEYS}/record")
    server.sh(f"nodeagent consul kv delete {KEYS}/url")
    return str(json.loads(record)["problem"])
