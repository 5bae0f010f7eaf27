"""Nothing restarts a daemon, drains a node or reboots a machine past `agent/steps/disruption.py`.

A step's plan cannot: it passes the guard, which has to know each kind of change that could. All
other code that could is listed here, with the reason for which it may.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Mapping
from pathlib import Path

import pytest

from nodeagent.agent.step_order import STEPS
from nodeagent.agent.steps import disruption
from tests.unit.project.test_architecture import SOURCES, nodes_of

#: The adapters' methods that can end a daemon, a task or a vote.
METHOD = re.compile(
    r"systemd\.(restart|restart_no_block|stop|disable|reboot)$|consul\.leave$"
    r"|\.swarm_(set_node|update_node|demote_self|leave|remove_node)$"
    r"|engine\.(run|restart|remove)_container$"
)
#: Commands that do the same, in a script or among the words of a program that is started.
COMMAND = re.compile(
    r"systemctl\W+(restart|stop|reboot|disable\W+now)|--availability|swarm\W+leave"
    r"|nodeagent\W+(drain|leave)\b(?!\W+back)"
)
JUDGED_CHANGES = set(re.findall(r"(?:case|\|) ([A-Z]\w+)\(", SOURCES["agent/steps/disruption.py"]))
#: Whoever calls one of its disruptive functions on a node has to be listed.
REMOTE_FILE = "laptop/maintenance_on_node.py"
REMOTE_DISRUPTIONS = {
    function.name
    for function in nodes_of(SOURCES[REMOTE_FILE])
    if isinstance(function, ast.FunctionDef) and COMMAND.search(ast.unparse(function))
} | {"remove_nodeagent"}
GUARDED_FOLDERS = ("agent/steps/", "agent/classic/", "agent/features/")
OPERATIONS = (
    "agent/install.py",
    "agent/leave.py",
    "agent/role.py",
    "agent/departure.py",
    "agent/operations/",
    "laptop/",
)

_LEAVE = "`leave` asks before each plan"
_NO_DAEMON = "the unit is none of Docker's or Consul's"
#: By the name of the class or function; an operation by that of its module.
ALLOWED = {
    "DemoteThisNode": _LEAVE,
    "LeaveConsul": _LEAVE,
    "LeaveSwarm": "the node cannot work in that Swarm",
    "RemoveSwarmNode": "the node is down, or has left",
    "ShutdownDrain": _NO_DAEMON,
    "FdbRepairTimer": _NO_DAEMON,
    "_RemoveTables": _NO_DAEMON,
    "UpdateJob": "a server has asked for its update slot",
    "Copier": _NO_DAEMON,
    "adopt": _NO_DAEMON,
    "leave": _LEAVE,
    "departure": _LEAVE,
    "install": _NO_DAEMON,
    "images": "the machine is in no cluster",
    "pinning": "it only adds a label to a node",
    "recover": "the quorum is lost already",
    "recovery_changes": "only `recover` and `recovery_tasks` apply them",
    "recovery_tasks": "the daemon has no leader, or cannot be in its Swarm",
    "maintenance": "it has the lock, and asks before and after the drain",
    "teardown": "`leave` asks on the node, or the whole cluster is removed",
    "reboot": "it acts within the sequence of `maintenance`",
    "reset": "the node has left, or the owner has added --force",
}


def is_disruptive(file: str, node: ast.AST) -> bool:
    """Whether this code can disrupt a node by itself, and not through a step's plan."""
    if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]).endswith("SCRIPT"):
        return bool(COMMAND.search(ast.unparse(node.value)))
    if isinstance(node, ast.Attribute | ast.Name):
        return getattr(node, "attr", getattr(node, "id", "")) in REMOTE_DISRUPTIONS
    if not isinstance(node, ast.Call):
        return False
    called = ast.unparse(node.func)
    if re.search(r"(\.execute|StartTransientUnit|shell\.\w+|run_to_end|run_nodeagent)$", called):
        return bool(COMMAND.search(ast.unparse(node)))
    is_applied_directly = called.endswith(".apply") and called.partition("(")[0] in JUDGED_CHANGES
    is_in_no_step = called in JUDGED_CHANGES and not file.startswith(GUARDED_FOLDERS)
    return bool(METHOD.search(called)) or is_applied_directly or is_in_no_step


def ways_past_the_guard(sources: Mapping[str, str]) -> set[str]:
    """Return the name of each definition; for an operation, that of its module."""
    found = set()
    for file, text in sources.items():
        module = nodes_of(text)[0]
        for statement in () if file.startswith(("machine/", REMOTE_FILE)) else module.body:
            name = getattr(statement, "name", "")
            is_judged = file.startswith("agent/converge/") and name in JUDGED_CHANGES
            if not is_judged and any(is_disruptive(file, node) for node in ast.walk(statement)):
                found.add(Path(file).stem if file.startswith(OPERATIONS) else name)
    return found


def test_every_way_past_the_guard_is_listed_with_its_reason() -> None:
    assert ways_past_the_guard(SOURCES) == set(ALLOWED)


@pytest.mark.parametrize(
    ("file", "text"),
    [
        (
            "agent/converge/changes.py",
            "class Kick:\n def apply(self, host): host.systemd.restart(UNIT)",
        ),
        ("agent/features/new/job.py", "def run(host): host.systemd.reboot()"),
        ("agent/features/new/job.py", "def run(host): RestartUnit(UNIT, '').apply(host)"),
        (
            "agent/features/new/job.py",
            "def run(host): host.systemd.execute('systemctl', 'restart', U)",
        ),
        (
            "agent/features/new/job.py",
            "def run(h): h.engine.swarm_update_node(I, availability='drain')",
        ),
        ("agent/operations/new.py", "def diff(spec, state): return change(Reboot(MARKER, ''))"),
        ("laptop/new.py", "def kick(): return run_to_end('systemctl', 'restart', 'docker')"),
        ("laptop/new.py", "def kick(node): node.call(maintenance_on_node.start_reboot)"),
        ("laptop/new.py", "KICK_SCRIPT = 'systemctl restart docker'"),
    ],
)
def test_a_new_way_is_seen(file: str, text: str) -> None:
    assert len(ways_past_the_guard({file: text})) == 1


def test_every_step_but_identity_has_the_guard() -> None:
    unguarded = [step.name for step in STEPS if step.guard is not disruption.guarded(step).guard]
    assert unguarded == ["identity"]
