"""Runs the checks of `diagnose` on a simulated machine.

The simulation has no probes. So the facts about the steps, the addresses, Consul, the Swarm and the
volumes are read from the machine, and all other facts are those of a healthy lab machine.
"""

from __future__ import annotations

import contextlib
import json
from typing import Any

from nodeagent.agent.converge.cycle import run_cycle
from nodeagent.agent.features.volumes.location.locations import read_locations
from nodeagent.agent.step_order import STEPS
from nodeagent.core import json_records
from nodeagent.core.errors import HostError
from nodeagent.diagnose import diagnose
from nodeagent.shared.findings import Finding
from nodeagent.shared.volumes.problems import find_problems
from tests.unit.diagnose.cases import NOW
from tests.unit.diagnose.test_diagnose import healthy
from tests.unit.fakes import SWARM_STATE, Machine
from tests.unit.simulation.engine import EXPIRED, SWARM_LOG

CHECKS = ("ag.status", "consul.split", "consul.quorum", "consul.members", "swarm.*")


def findings(machine: Machine) -> list[Finding]:
    """Return all findings, including those that the report shows only as effects."""
    spec, facts = machine.spec, healthy(machine.spec.role)
    cycle = run_cycle(spec, machine.host, STEPS, lambda _: None, paused="diagnose is looking")
    sources: dict[str, Any] = facts.sources
    sources["steps"] = [result.as_json() for result in cycle.results]
    sources["status"] |= {"sentence": cycle.message}
    sources["spec"] |= {"servers": spec.servers, "join": list(spec.join)}
    sources["identity"] |= {"address": machine.address}
    sources["net.cards"] |= {"address": machine.address}
    sources["net.cards"]["cards"]["host0"]["addresses"] = [f"{machine.address}/16"]
    for name in ("swarm.nodes", "swarm.record", "swarm.overlay", "swarm.managers"):
        sources.pop(name, None)
    with contextlib.suppress(HostError):
        sources["consul.agent"] |= _consul(machine)
    sources |= _swarm(machine)
    with contextlib.suppress(HostError):  # only on a manager, and with leaders
        locations = read_locations(spec, machine.host, machine.consul.get(spec.key_prefix))
        problems = find_problems(locations, spec.cluster)
        sources["swarm.locations"] = list(map(json_records.to_json, problems))
    results = diagnose.diagnose(facts, only=CHECKS).results
    return [result.finding for result in results if result.finding]


def _consul(machine: Machine) -> dict[str, Any]:
    consul, is_server = machine.consul, machine.spec.is_server
    peers = consul.raft().peers
    members = [
        {
            "name": each.name,
            "address": each.address,
            "id": each.node_id,
            "status": "alive" if each.alive else "failed",
            "is_server": each.server,
            "is_bootstrap": each.server and machine.world.machines[each.name].spec.servers == 1,
        }
        for each in consul.members()
    ]
    raft = [{"id": peer.id, "address": peer.address, "is_voter": True} for peer in peers]
    return {
        "leader": consul.leader(),
        "peers": [f"{peer.address}:8300" for peer in peers],
        "members": members,
        "self": {"address": machine.address, "server": is_server, "raft": raft},
    }


def _swarm(machine: Machine) -> dict[str, Any]:
    info = machine.engine.info()
    swarm, files = info.swarm, machine.files
    view = {"state": swarm.state, "error": swarm.error, "is_manager": swarm.is_manager}
    membership: dict[str, Any] = {"is_member": files.exists(SWARM_STATE)}
    if files.exists(SWARM_STATE):
        state = json.loads(files.texts[SWARM_STATE])
        role = "manager" if files.exists(SWARM_LOG) else "worker"
        certificate = {
            "subject": f"O={state['swarm']},OU=swarm-{role},CN={state['node']}",
            "not_after": NOW + (-1e6 if files.exists(EXPIRED) else 1e6),
        }
        membership |= {"address": swarm.address, "certificate": [certificate], "problem": ""}
        membership["place"] = str(SWARM_STATE.parent)
    return {"swarm.engine": view, "swarm.files": membership}
