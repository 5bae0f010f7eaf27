"""Nodes that fail one of the checks `use.*`."""

from __future__ import annotations

from typing import Any

from nodeagent.diagnose.baseline import changes as baseline_changes
from nodeagent.diagnose.baseline.snapshots import Item, ItemDifference
from tests.unit.diagnose.cases import NOW, Case
from tests.unit.diagnose.cases.units import with_

BASELINE_AT = NOW - 3600


def failed(name: str, error: str) -> dict[str, Any]:
    return {"worked": [], "failed": {name: error}}


def container(**values: Any) -> dict[str, Any]:
    """The container `web`, which ran in the baseline, and should still run."""
    usual = {
        **dict.fromkeys(("service", "service_id", "error", "health", "last_words"), ""),
        **dict.fromkeys(("is_killed", "is_told_to_stop", "is_passing", "is_frozen"), False),
        "had_policy": False,
        **{"id": "4f5a", "name": "web", "image": "nginx", "state": "running", "pid": 4711},
        **{"began_at": NOW - 9999, "ended_at": NOW - 60, "restarts": 0, "exit_code": 0},
        **{"policy": "always", "ports": [":8080/tcp"], "networks": ["bridge"], "did_run": True},
        **{"mounts": {"/www": "/srv/www"}, "written": [], "logs": ["local"], "limits": {}},
    }
    return {"meant.containers": [usual | values]}


def out_of_service(kind: str, name: str, how: str, *, is_new: bool = True) -> dict[str, Any]:
    return {
        "meant.aside": [{"kind": kind, "name": name, "how": how, "since": NOW, "is_new": is_new}]
    }


def failing(node: str, *, is_elsewhere: bool = False) -> dict[str, Any]:
    """On a manager: `shop_db` is healthy, and the tasks of `web` exit on this node."""
    why = {"kind": "exit", "cause": f"it exits on {node}", "nodes": [node]}
    failure = {"service": "web", "symptom": "runs 0 of 2 tasks", "explanation": why}
    known = [
        {"name": "web", "stack": "", "running": 0, "desired": 2},
        {"name": "shop_db", "stack": "shop", "running": 2, "desired": 2},
    ]
    failures = [{"failure": failure, "is_elsewhere": is_elsewhere}]
    facts = {"is_manager": True, "known": known, "failures": failures, "reported_at": 0}
    return {"meant.services": facts}


def changed(
    *differences: ItemDifference, earlier: bool = False, sibling: str = ""
) -> dict[str, Any]:
    revert_to = 0 if sibling else BASELINE_AT
    changes = [baseline_changes.report_difference(each, 0, revert_to) for each in differences]
    lists = {"since": [], "earlier": changes} if earlier else {"since": changes, "earlier": []}
    return {"changes": {"well_at": BASELINE_AT, "sibling": sibling, **lists}}


def new_file(path: str, text: str) -> ItemDifference:
    return ItemDifference("file", path, None, Item("644 0:0 0a1b", NOW - 60, text))


def new_rule(rule: str) -> ItemDifference:
    return ItemDifference("iptables", f"iptables -t filter -A {rule}", None, Item())


def stale(kind: str, **values: Any) -> dict[str, Any]:
    usual = {"title": "container web", "service": "", "target": "/www", "source": "/srv/www"}
    process = {"container": "web", "container_id": "4f5a", "pid": 4711, "has_own_data": True}
    return {"meant.mounts": [{**usual, **process, "kind": kind, **values}]}


def hidden(source: str) -> dict[str, Any]:
    owner = {"title": "service web", "service": "web"}
    return {"meant.hidden_files": [{**owner, "target": "/app", "source": source, "files": ["a"]}]}


def stalled(**values: Any) -> dict[str, Any]:
    usual = {"title": "service web", "service": "web", "driver": "fluentd", "address": "a:24224"}
    queues = {"unread_bytes": 0, "unsent_bytes": 9000, "server_unit": "fluentd.service"}
    return {"try.stalled_logs": [{**usual, **queues, **values}]}


OLD_BUNDLE = {"title": "container web", "service": "", "target": "/www", "source": "/srv/www"}
UNSPREAD = {"service": "web", "replicas": 3, "node": "w1", "free_nodes": ["w2"], "bind_sources": []}
NO_NAMES = {"try.names": failed("packages.example.net", "Temporary failure in name resolution")}
OVER_TLS = new_file("/etc/systemd/resolved.conf.d/tls.conf", "[Resolve]\nDNSOverTLS=yes\n")
CLOSED = {"try.ports": failed("port 8080 of container web", "connect to 10.0.0.1:8080: timeout")}
PORT_53 = "Error starting userland proxy: listen udp4 0.0.0.0:53: bind: address already in use"
LOST_POLICY = {"state": "exited", "policy": "no", "ports": [], "had_policy": True}
NO_NODE = {"service": "db", "count": "0 of 1", "error": "no suitable node (1 node not available)"}

CASES = (
    Case(
        "over-tls",
        "use.names",
        "packages.example.net does not resolve",
        NO_NAMES | changed(OVER_TLS),
    ),
    Case(
        "dead-server",
        "use.names",
        "the name server 10.10.0.1 gives no answer",
        NO_NAMES | {"net.dns": with_(answers={"10.10.0.1": "timeout"})},
    ),
    Case(
        "inside",
        "use.names",
        "in container web, a.example does not resolve",
        {"try.names": failed("in container web, a.example", "no address from 169.254.53.53")},
    ),
    Case("gone", "use.disks", "/srv is not mounted", {"try.disks": failed("mount /srv", "none")}),
    Case("full", "use.disks", "/srv: No space", {"try.disks": failed("write to /srv", "No space")}),
    Case(
        "no-member",
        "use.disks",
        "cannot use /run/docker.sock as user anna",
        {"try.disks": failed("use /run/docker.sock as user anna", "Permission denied")},
    ),
    Case("covered", "use.disks", "has another disk at /www", stale("covered")),
    Case("unmounted", "use.disks", "has another disk at /www", stale("unmounted")),
    Case("old-bundle", "use.disks", "has another disk at /www", {"meant.mounts": [OLD_BUNDLE]}),
    Case("replaced", "use.disks", "the old /srv/www at /www", stale("replaced", service="web")),
    Case("deleted", "use.disks", "no longer exists", stale("deleted")),
    Case("empty", "use.disks", "the empty directory /srv/app at /app", hidden("/srv/app")),
    Case("old-volume", "use.disks", "older files than its image", hidden("")),
    Case("queued", "use.logs", "may soon block on its output, because fluentd at a", stalled()),
    Case(
        "plugin",
        "use.logs",
        "web blocks on its output, because the log driver loki",
        stalled(driver="loki", address="", unread_bytes=65536, unsent_bytes=0, server_unit=""),
    ),
    Case("one-node", "use.spread", "all 3 replicas on w1", {"meant.spread": [UNSPREAD]}),
    Case("default", "use.logs", "no new container starts", {"meant.logs": "fluentd: refused"}),
    Case(
        "own", "use.logs", "would not start again", {"try.logs": failed("gelf at a:1", "refused")}
    ),
    Case("port-53", "use.containers", "already in use", container(state="created", error=PORT_53)),
    Case("ended", "use.containers", "exit status 2", container(state="exited", exit_code=2)),
    Case("had-policy", "use.containers", "ended at 20", container(**LOST_POLICY)),
    Case("frozen", "use.containers", "stopped by a signal", container(is_frozen=True)),
    Case("unhealthy", "use.containers", "is unhealthy", container(health="unhealthy")),
    Case(
        "too-big",
        "use.containers",
        "keeps exiting: out of memory",
        container(state="restarting", restarts=3, is_killed=True),
    ),
    Case(
        "drained",
        "use.tasks",
        "db runs 0 of 1",
        {"meant.tasks": [NO_NODE]} | out_of_service("node", "worker1", "drain", is_new=False),
    ),
    Case("explained", "use.tasks", "service web runs 0 of 2 tasks: it exits", failing("server1")),
    Case(
        "dropped",
        "use.ports",
        "8080 of container web does not answer",
        CLOSED | container() | changed(new_rule("INPUT -p tcp -m tcp --dport 8080 -j DROP")),
    ),
    Case(
        "for-others",
        "use.ports",
        "for other machines is closed",
        {"try.outside": failed("port 80 of service a, for other machines", "timeout")},
    ),
    Case(
        "key", "use.packages", "EXPKEYSIG", {"try.packages": failed("apt-get update", "EXPKEYSIG")}
    ),
    Case("updates", "use.packages", "could not look", {"meant.updates": "could not look: 404"}),
    Case(
        "drained",
        "use.aside",
        "drained in the Swarm since 20",
        out_of_service("node", "server1", "drain"),
    ),
    Case(
        "maintenance",
        "use.aside",
        "in maintenance since 20",
        out_of_service("maintenance", "node", ""),
    ),
    Case(
        "killed-reboot",
        "use.aside",
        "`reboot` has taken worker1 out of service",
        out_of_service("command", "worker1", "reboot"),
    ),
    Case("scaled", "use.aside", "scaled to 0", out_of_service("service", "db", "3", is_new=False)),
    Case("stopped", "use.aside", "stopped by hand at 20", container(state="stopped")),
    Case("paused", "use.aside", "was paused", container(state="paused")),
)
