"""Nodes on which a container, an image, a name or a published port fails when it is probed."""

from __future__ import annotations

from typing import Any

from tests.unit.diagnose.cases import Case
from tests.unit.diagnose.cases.units import with_


def start(error: str = "", **values: Any) -> dict[str, Any]:
    usual = {"stage": "start", "status": 500, "exit_code": 0, "is_late": False, "program": None}
    return {"try.container": {**usual, "error": error, **values}}


def program(path: str, state: str) -> dict[str, Any]:
    name = path.rpartition("/")[2]
    broken = {"name": name, "path": path, "state": state, "error": "", "package": "containerd"}
    return start(name, program=broken)


def damage(*tags: str) -> dict[str, Any]:
    """With the keys of a bundle from an earlier release, which has more than are read."""
    image = {"id": "sha256:0a1b", "tags": tags, "digests": ["web@sha256:4f"]}
    missing = {"path": "/var/lib/docker/overlay2/l/AB", "link_target": ""}
    found = {"missing": [missing], "images": [image], "containers": [], "services": ["web"]}
    return {"engine.layers": [found]}


def wrong_name(sources: str, server: str = "127.0.0.53", *found: str) -> dict[str, Any]:
    name = {"name": "consul.service.consul", "expected": ["10.0.0.1"], "found": found}
    wrong = {**name, "error": "Name or service not known", "is_in_hosts_file": bool(found)}
    return {"try.cluster_names": {"wrong": [wrong], "sources": sources, "servers": [server]}}


def dead_port(**values: Any) -> dict[str, Any]:
    usual = {"container": "web.1.x", "service": "web", "target": 80, "protocol": "tcp"}
    usual |= {"mode": "host", "published": [8080], "loopback": "", "other_ports": []}
    return {"try.listeners": [{**usual, "has_live_port": False, **values}]}


def silent(**values: Any) -> dict[str, Any]:
    task = {"id": "t1", "container_id": "4f", "node": "worker1", "since": 1, "due_at": 61}
    service = {"name": "web", "ports": [80], "tasks": [task], "serving_tasks": 0, **values}
    log_lines = ["Error: getaddrinfo ENOTFOUND db"]
    return {"meant.serving": [{"service": service, "log_lines": log_lines, "is_elsewhere": True}]}


SHIM = "/usr/bin/containerd-shim-runc-v2"
MDNS = "files mdns4_minimal [NOTFOUND=return] dns"

CASES = (
    Case("signals", "use.start", "may not signal each other", start(exit_code=101)),
    Case("name", "use.network", "do not resolve a.b", {"try.container_network": {"name": "a.b"}}),
    Case("peer", "use.network", "do not reach a:1", {"try.container_network": {"peer": "a:1"}}),
    Case("shim", "use.start", f"{SHIM} is not executable", program(SHIM, "not executable")),
    Case("no-shim", "use.start", f"{SHIM} is missing", program(SHIM, "missing")),
    Case(
        "log",
        "use.start",
        "logging driver",
        start("failed to initialize logging driver: dial unix"),
    ),
    Case(
        "cgroup",
        "use.start",
        "cgroup configuration",
        start("unable to apply cgroup configuration: mkdir"),
    ),
    Case("other", "use.start", "node: something new", start("something new: unknown")),
    Case(
        "mounts",
        "use.start",
        "no space left on device",
        start('error mounting "/usr" to rootfs at "/usr": no space left on device'),
    ),
    Case("denied", "use.start", "is refused", start("authorization denied by plugin", status=403)),
    Case("late", "use.start", "did not start a container within", start(is_late=True)),
    Case("killed", "use.start", "exits with 159", start(stage="end", exit_code=159)),
    Case("old-bundle", "use.start", "run runc", {"try.runtime": {"failed": {"runc": "none"}}}),
    Case("layer", "use.images", "the image web:1 is damaged", damage("web:1")),
    Case("no-tag", "use.images", "the image sha256:0a1b is damaged", damage()),
    Case("files", "use.names", "`hosts: files` in /etc/nsswitch.conf", wrong_name("files")),
    Case("return", "use.names", "never asks DNS", wrong_name("files [NOTFOUND=return] dns")),
    Case("resolved", "use.names", "systemd-resolved does not", wrong_name(MDNS)),
    Case(
        "server",
        "use.names",
        "names 10.0.0.9 first, and not 169.254.53.53",
        wrong_name("files dns", "10.0.0.9") | {"net.dns": with_(is_resolved=False)},
    ),
    Case(
        "before-the-stub",
        "use.names",
        "first, and not 127.0.0.53",
        wrong_name("files dns", "10.0.0.9"),
    ),
    Case(
        "hosts", "use.names", "/etc/hosts gives", wrong_name("files dns", "127.0.0.53", "1.2.3.4")
    ),
    Case("loopback", "use.listeners", "only on 127.0.0.1", dead_port(loopback="127.0.0.1")),
    Case("silent", "use.serving", "no longer accepts connections on port 80", silent()),
    Case("silent-replica", "use.serving", "no longer accepts", silent(serving_tasks=1)),
    Case("other-port", "use.listeners", "listens on 3000", dead_port(other_ports=[3000])),
    Case(
        "unused",
        "use.listeners",
        "where nothing listens",
        dead_port(other_ports=[2019], has_live_port=True),
    ),
)
