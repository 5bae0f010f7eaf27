"""Nodes that are in no Swarm, in another, or take no part in theirs."""

from __future__ import annotations

import json
from typing import Any

from tests.unit.diagnose.cases import GONE, NOW, Case
from tests.unit.diagnose.cases.units import due, step, with_


def certificate(**values: Any) -> dict[str, Any]:
    def change(files: dict[str, Any]) -> dict[str, Any]:
        return {**files, "certificate": [{**files["certificate"][0], **values}]}

    return {"swarm.files": change}


def state(state: str, error: str = "", **managers: list[str]) -> dict[str, Any]:
    return {
        "swarm.engine": with_(state=state, error=error),
        "swarm.nodes": [],
        "swarm.managers": managers or {"10.10.6.11:2377": ["connected", ""]},
    }


def node(**values: str) -> dict[str, Any]:
    return {"swarm.nodes": lambda nodes: [nodes[0], {**nodes[1], **values}]}


def own(**values: str) -> dict[str, Any]:
    """What the manager lists of itself."""

    def change(nodes: list[dict[str, str]]) -> list[dict[str, str]]:
        return [{**node, **values} if node["role"] == "manager" else node for node in nodes]

    return {"swarm.nodes": change}


def zones(*of_servers: str) -> dict[str, Any]:
    """Servers in these zones, and a worker in the last."""

    def change(nodes: list[dict[str, str]]) -> list[dict[str, str]]:
        server, worker = sorted(nodes, key=lambda node: node["role"])
        servers = [{**server, "zone": zone} for zone in of_servers]
        return [*servers, {**worker, "zone": of_servers[-1]}]

    return {"swarm.nodes": change}


def container(name: str, **values: Any) -> dict[str, Any]:
    return {"swarm.containers": lambda found: {**found, name: {**found[name], **values}}}


def overlay(*sizes: int) -> dict[str, Any]:
    """The largest ping from a server that was answered in each network, as `--deep` saw it."""
    nodes = [
        {"node": "10.10.6.21", "address": f"10.0.{network}.3", "mtu": 1450, "most": size}
        for network, size in enumerate(sizes)
    ]
    return {"swarm.overlay": with_(nodes=nodes)}


def backups(hours_ago: float, **others: Any) -> dict[str, Any]:
    at = NOW - hours_ago * 3600
    return {"backups": json.dumps({"every_s": 3600, "since": at, "taken_at": at, **others})}


ON_STRAY_COPY = {
    "kind": "wrong-copy",
    "service": "shop_db",
    "volumes": ["shop_data"],
    "message": "service shop_db uses a stray copy of shop_data on worker2; its data is on worker1",
}
DB_ON_WORKER = {"service": "shop_db", "node": "worker1", "hostnames": ["worker1"]}
DB_VOLUME = {"name": "shop_db", "services": ["db"], "found_at": 1, "taken_at": NOW - 4 * 3600}
SILENT = {"is_sending": True, "silent_peers": ["worker-d1"], "are_peers_new": False}
VANISHED = [{"name": name, "backup": "demo-1.backup", "stack": ""} for name in ("a", "b", "c")]
NOT_LOADED = {"steps": [step("swarm", "waiting", "the Engine", "membership-not-loaded")]}
CASES = (
    Case("not-loaded", "swarm.state", "its disk has a membership", state("inactive") | NOT_LOADED),
    Case("vanished", "swarm.vanished", "3 services have vanished", {"swarm.vanished": VANISHED}),
    Case("no-handshake", "swarm.encryption", "with worker-d1", {"swarm.encryption": SILENT}),
    Case(
        "tunnel-filtered",
        "swarm.encryption",
        "drops the packets that come out of WireGuard's tunnel",
        {"swarm.encryption": {**SILENT, "silent_peers": [], "dropped": ["10.10.0.21"]}},
    ),
    Case(
        "volume-overdue",
        "swarm.volumes",
        "shop_db has not been backed up for 4 h",
        {**backups(0), "swarm.volumes": json.dumps({"volumes": [DB_VOLUME]})},
    ),
    Case(
        "repository-full",
        "swarm.volumes",
        "this node's volumes is full",
        {"swarm.volumes": json.dumps({"error": "no space left on device", "problem": "full"})},
    ),
    Case("no-backup", "swarm.backups", "none yet", backups(0.6, taken_at=0)),
    Case(
        "smaller-size",
        "swarm.backups",
        "deletes 19 backups in 2 h",
        backups(0, expiring=19, expires_at=NOW + 7200),
    ),
    Case("stray", "swarm.locations", "uses a stray copy", {"swarm.locations": [ON_STRAY_COPY]}),
    Case("volume", "swarm.data", "shop_db has data on worker1", {"swarm.data": [DB_ON_WORKER]}),
    Case(
        "restart",
        "swarm.postponed",
        "the step restart has postponed",
        {"steps": [{"name": "restart", "state": "waiting", "sentence": "x", "code": "local-data"}]},
    ),
    Case(
        "lost",
        "swarm.images",
        "deploy shop again",
        {
            "steps": [
                {
                    "name": "images",
                    "state": "done",
                    "sentence": "deploy shop again",
                    "code": "image-lost",
                }
            ]
        },
    ),
    Case(
        "not-copied",
        "swarm.images",
        "cannot be copied to this node",
        {
            "steps": [
                {"name": "images", "state": "done", "sentence": "x", "code": "image-not-copied"}
            ]
        },
    ),
    Case("old-backup", "swarm.backups", "the last is 4 h old", backups(4)),
    Case(
        "backup-not-sent",
        "swarm.backups",
        "was not copied off-site; backups.send has failed",
        backups(0, has_command=True, trouble="backups.send has failed"),
    ),
    Case(
        "backup-without-dump",
        "swarm.backups",
        "lacks your files",
        backups(0, trouble="backups.before has failed"),
    ),
    Case("expired", "swarm.files", "expired 3 days ago", certificate(not_after=NOW - 3 * 86400)),
    Case(
        "no-key",
        "swarm.files",
        "swarm-node.key is not there",
        {"swarm.files": with_(problem="/x/swarm-node.key is not there")},
    ),
    Case(
        "moved",
        "swarm.address",
        "at 10.9.9.9, which is not one",
        {"swarm.files": with_(address="10.9.9.9")},
    ),
    Case(
        "another",
        "swarm.split",
        "is in Swarm other",
        certificate(subject="O=other,OU=swarm-manager,CN=x"),
    ),
    Case(
        "two",
        "swarm.split",
        "two Swarms",
        {"swarm.managers": {"10.10.6.12:2377": ["connected", "O=other,OU=swarm-manager,CN=y"]}},
    ),
    Case(
        "role",
        "swarm.role",
        "is a worker of the Swarm",
        {
            "swarm.files": lambda files: {
                **files,
                "certificate": [
                    {
                        **files["certificate"][0],
                        "subject": files["certificate"][0]["subject"].replace(
                            "swarm-manager", "swarm-worker"
                        ),
                    }
                ],
            }
        },
    ),
    Case("locked", "swarm.state", "is locked", state("locked")),
    Case("left", "swarm.state", "in no Swarm any more", state("inactive")),
    Case(
        "never-joined",
        "ag.status",
        "waiting at swarm: no manager answers",
        {
            **state("inactive"),
            "status": with_(
                state="waiting",
                sentence="waiting at swarm: no manager answers",
                **{"ready_s": None, "began": 1.0},
            ),
        },
    ),
    Case(
        "leaderless",
        "swarm.state",
        "does not have a leader",
        state("active", "rpc error: The swarm does not have a leader."),
    ),
    Case(
        "pending",
        "swarm.state",
        "(0 of 1 managers answer): context deadline exceeded",
        state("pending", "context deadline exceeded", **{"10.10.6.11:2377": ["timeout", ""]}),
        role="worker",
    ),
    Case("unknown-error", "swarm.state", "something new", state("error", "something new")),
    Case(
        "refused",
        "swarm.managers",
        "1 of 1 of the Swarm's managers do not answer",
        {"swarm.managers": {"10.10.6.11:2377": ["refused", ""]}},
        role="worker",
    ),
    Case("down", "swarm.nodes", "1 of 2 nodes of the Swarm are not ready", node(state="down")),
    Case("two-zones", "swarm.zones", "zone a would end the quorum", zones("a", "a", "b")),
    Case("drained", "swarm.nodes", "takes no new tasks", own(availability="drain")),
    Case(
        "dropped",
        "swarm.overlay",
        "worker-d1 (10.10.6.21) do not reach each other: VXLAN",
        overlay(0),
    ),
    Case(
        "dropped-with-encryption",
        "swarm.overlay",
        "do not reach each other through WireGuard's tunnel",
        {"swarm.overlay": lambda old: overlay(0)["swarm.overlay"](old) | {"is_encrypted": True}},
    ),
    Case(
        "default-route",
        "host.net.route",
        "the default route leads into Docker's interface docker0",
        {"net.routes": with_(default_into="docker0")},
    ),
    Case(
        "lingering",
        "use.containers",
        "worker-d1 has not stopped container 4f5a",
        {"meant.lingering": [["worker-d1", "4f5a"]]},
    ),
    Case("one-network", "swarm.overlay", "in one network, though they do in", overlay(1450, 0)),
    Case("narrow", "swarm.overlay", "lose packets of more than 1350 bytes", overlay(1350)),
    Case(
        "not-asked",
        "swarm.overlay",
        "not checked: whether containers reach those on other nodes",
        {"swarm.overlay": {}},
    ),
    Case(
        "many",
        "swarm.overlay",
        "not checked: whether containers reach those on 6 more nodes",
        {"swarm.overlay": with_(left_out=6)},
    ),
    Case(
        "gossip-dropped",
        "swarm.overlay",
        "worker-d1 (10.10.6.21) do not find each other: TCP 7946",
        {"net.peers": with_(engines={"10.10.6.21": "timeout"}), "swarm.overlay": GONE},
    ),
    Case(
        "missing",
        "swarm.containers",
        "run container swarm-join",
        due(
            "swarm",
            "run container swarm-join (swarm:1.2.9) in the System Engine",
            code="container-not-running",
        ),
        role="classic",
    ),
    Case(
        "stopped",
        "swarm.containers",
        "start container swarm-manager",
        due(
            "swarm",
            "start container swarm-manager in the System Engine",
            code="container-not-running",
        ),
        role="classic",
    ),
    Case(
        "hung",
        "swarm.containers",
        "stopped by a signal",
        container("swarm-manager", process="T"),
        role="classic",
    ),
    Case(
        "not-there",
        "swarm.registered",
        "not registered in Consul",
        {"swarm.record": with_(registered="10.9.9.9:2376")},
        role="classic",
    ),
    Case(
        "no-primary",
        "swarm.registered",
        "no primary manager",
        {"swarm.record": with_(primary="")},
        role="classic",
    ),
)
