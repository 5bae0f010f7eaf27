"""Nodes on which all tasks run, and one of them does not reach what it needs."""

from __future__ import annotations

from typing import Any

from tests.unit.diagnose.cases import Case


def case(kind: str, cause_text: str, **values: Any) -> Case:
    client = {"client": "web", "is_service": True, "node": "server1", "networks": ["front"]}
    peer = {"peer": "db", "is_peer_service": True, "peer_networks": ["back"], "peer_nodes": ["w1"]}
    usual = {"kind": kind, "is_elsewhere": False, "is_new": False, "host": "db", "port": 80}
    trouble = {**client, **peer, **usual, **values}
    return Case(kind, "use.connections", cause_text, {"try.connections": [trouble]})


WEB = {"name": "web", "stack": "", "running": 2, "desired": 2, "replaced_on": ["w1", "w1"]}
REPLACED = {"is_manager": True, "known": [WEB], "failures": [], "reported_at": 0}
MIXED = {"service": "shop_web", "cause": "stack shop is mixed"}
MIXED["command"] = "nodeagent rollback demo shop --to 1"
OPEN = {"service": "shop_db", "cause": "port 5432 is open to all"}
OPEN["command"] = "nodeagent push demo --public 80"
CASES = (
    Case("mixed", "use.releases", "stack shop is mixed", {"meant.releases": [MIXED]}),
    Case("database", "use.exposed", "5432 is open to all", {"meant.exposed": [OPEN]}),
    Case(
        "over",
        "use.replaced",
        "replaced 2 tasks whose node was down or drained: w1",
        {"meant.services": REPLACED},
    ),
    case("no-shared-network", "shares no network with service db", detail="back"),
    case("other-port", "asks db:80, but service db listens on port 8080", ports=[8080]),
    case("not-a-manager", "runs on w1, a worker", node="w1", is_elsewhere=True),
)
