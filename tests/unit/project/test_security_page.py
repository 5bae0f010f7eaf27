"""security.md and settings.md agree with the ACLs, the listening ports and .gitignore."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator

import pytest

from nodeagent.agent.steps import acls, saved_labels, swarm_mode
from nodeagent.laptop.directory.directory import FILES_WITH_KEYS
from nodeagent.machine.model import RESERVED_SERVICE_NAMES
from nodeagent.shared.records import kv_keys, swarm_records
from tests.lab.observers.listeners import LISTENERS, ON_ALL_NODES
from tests.lab.rig.pages import DOCS
from tests.unit.fakes import make_spec
from tests.unit.simulation.consul_access import is_allowed

PAGE = (DOCS / "security.md").read_text("utf-8")
SPEC = make_spec("worker")
NODE, OTHER = "worker21", "worker22"


def every_key() -> Iterator[str]:
    """Each key of the cluster's record, for the node if it is one for nodes."""
    keys = kv_keys.KvKeys(SPEC.key_prefix)
    no_keys = ("prefix", "cluster", "readable", "releases", "node_prefix", "node_of")
    for name, member in inspect.getmembers(kv_keys.KvKeys):
        if name.startswith("_") or name in no_keys:
            continue
        yield getattr(keys, name) if isinstance(member, property) else getattr(keys, name)(NODE)
    yield from vars(swarm_records.SwarmKeys.from_spec(SPEC)).values()
    yield from (
        saved_labels.labels_key(SPEC, NODE),
        saved_labels.removal_status_key(SPEC, NODE),
        swarm_mode.cluster_mode_key(SPEC),
    )


def writers(resource: str) -> str:
    """Who can write there other than the servers, by the rules of their tokens."""
    rules = {
        "that node": acls.node_policy(SPEC, NODE).rules + acls.containers_policy(SPEC).rules,
        "another": acls.node_policy(SPEC, OTHER).rules + acls.containers_policy(SPEC).rules,
        "whoever has workers' user-data": acls.wanted_cluster_policies(SPEC)[1].rules,
        "all Engines of a classic Swarm": acls.engine_policy(SPEC, NODE, is_server=False).rules,
    }
    allowed = [who for who, granted in rules.items() if is_allowed(granted, resource, "write")]
    if "another" in allowed:
        return "all nodes"
    return allowed[0] if allowed else "servers"


def documented_writers() -> dict[str, str]:
    """Who can write, by the keys and services that the table names."""
    table = PAGE.partition("| in Consul | can be written by | holds |\n|---|---|---|\n")[2]
    found = {}
    for line in table.partition("\n\n")[0].splitlines():
        resources, who, _ = (cell.strip() for cell in line.strip("|").split("|"))
        for resource in re.findall("`([^`]+)`", resources) or [resources]:
            found[resource] = who
    return found


@pytest.mark.parametrize("key", sorted(set(every_key())))
def test_who_can_write_a_key(key: str) -> None:
    relative_key = key.removeprefix(SPEC.key_prefix).replace(f"nodes/{NODE}/", "nodes/NODE/")
    [prefix] = [prefix for prefix in documented_writers() if relative_key.startswith(prefix)]
    assert documented_writers()[prefix] == writers(f"key:{key}")


@pytest.mark.parametrize("key", ["network/v1.0/network/x", "swarm/nodes/10.10.0.21:2376"])
def test_who_can_write_below_docker(key: str) -> None:
    assert writers(f"key:docker/{key}") == "all Engines of a classic Swarm"


@pytest.mark.parametrize("service", [*RESERVED_SERVICE_NAMES, "shop"])
def test_who_can_register_a_service(service: str) -> None:
    expected = documented_writers().get(service, documented_writers()["all other services"])
    assert writers(f"service:{service}") == expected


def test_the_ports_are_those_that_listen() -> None:
    """Of a native cluster; what is at the cluster's addresses there, and no more."""
    table = PAGE.partition("| port | for | open on |\n|---|---|---|\n")[2].partition("\n\n")[0]
    stated = set()
    for line in table.splitlines():
        ports, _, where = (cell.strip() for cell in line.strip("|").split("|"))
        if " of 169" in ports or " of 127" in ports or "whose spec" in where:
            continue
        for kinds, numbers in re.findall(r"((?:TCP|UDP)(?: and UDP)?) (\d+)", ports):
            stated |= {(kind.lower(), int(numbers), where) for kind in kinds.split(" and ")}
    listening = set()
    for role, listeners in LISTENERS.items():
        for kind, address, port, program in listeners:
            if address != "-" and program != "systemd-resolve":
                where = "all nodes" if (kind, address, port, program) in ON_ALL_NODES else "servers"
                assert where == "all nodes" or role == "server"
                listening.add((kind, port, where))
    assert stated == listening


def test_the_files_that_stay_out_of_git_are_those_that_it_ignores() -> None:
    page = (DOCS / "settings.md").read_text("utf-8")
    stated = re.findall(r"^\| `([^`]+)` \|.*\| \*\*no\*\* \|$", page, re.MULTILINE)
    assert {f"/{name}" for name in stated} == set(FILES_WITH_KEYS)
