"""After any fault, the commands that we print never remove the last copy of the Swarm or the key.

The owner here is careless. They try each repair on each node, and type every command that a status
line or a refusal offers, whatever its conditions, unless its stated purpose is to delete.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable

import pytest

from nodeagent.agent import leave
from nodeagent.agent.converge import plan, swarm_copies
from nodeagent.agent.converge.changes import Change, StartUnit
from nodeagent.agent.converge.cluster_changes import LeaveSwarm
from nodeagent.agent.converge.cycle import apply_change, run_cycle
from nodeagent.agent.operations import reset
from nodeagent.agent.operations.recover import recover
from nodeagent.agent.operations.recover.recovery_changes import (
    MoveDataAway,
    StopEngine,
    new_copies_directory,
)
from nodeagent.core import paths
from nodeagent.core.errors import HostError, RefusedError
from nodeagent.machine.protocols import Host
from nodeagent.shared.backups import backup_names
from nodeagent.spec.cluster_secrets import has_cluster_key
from tests.unit.fakes import SWARM_STATE, Machine
from tests.unit.laptop.nodes import Killed
from tests.unit.laptop.recover.test_recover import (
    ADVICE,
    Site,
    _in_one_thread,  # noqa: F401  importing this autouse fixture applies it here
    make_rounds,
)
from tests.unit.simulation.engine import EXPIRED, SWARM_LOG

COMMAND = re.compile(
    r"(?:nodeagent (?:recover|leave|reset)|docker swarm leave)(?: --[\w-]+(?: server\d)?)*"
)
REPAIRS = ("nodeagent recover --rejoin", "nodeagent recover", "nodeagent leave", "nodeagent reset")
DELETES_ON_PURPOSE = re.compile(r"--drop-swarm|reset --force|--drop-secrets")


def servers_of(site: Site) -> list[Machine]:
    return [machine for machine in site.survivors if machine.spec.is_server]


def move(site: Site, machines: list[Machine]) -> None:
    for machine in machines:
        machine.address = site.laptop[machine.name].address = f"10.0.9.{machine.name[-1]}"
    site.reboot()


def one_address(site: Site) -> None:
    move(site, servers_of(site)[:1])


def all_addresses(site: Site) -> None:
    move(site, servers_of(site))


def other_servers_lost(site: Site) -> None:
    site.lose(*(machine.name for machine in servers_of(site)[1:]))


def other_managers_left(site: Site) -> None:
    for machine in servers_of(site)[1:]:
        machine.engine.swarm_leave()


def certificates_expired(site: Site) -> None:
    for machine in site.survivors:
        machine.files.texts[EXPIRED] = ""
    site.reboot()


def swarm_nodes_fail_to_start(site: Site) -> None:
    for machine in servers_of(site):
        machine.engine.start_failure = "manager stopped: failed to load raft state"


FAULTS = (
    one_address,
    all_addresses,
    other_servers_lost,
    other_managers_left,
    certificates_expired,
    swarm_nodes_fail_to_start,
)


def broken_site(servers: int, fault: Callable[[Site], None]) -> Site:
    site = Site(servers)
    site.swarm.services = 1
    fault(site)
    return site


def assert_nothing_is_lost(site: Site) -> None:
    """A copy that was set aside does not count: an Engine has to have the Swarm's log."""
    files = [machine.files for machine in site.survivors]
    logs = [each for each in files if each.exists(SWARM_LOG) and each.exists(SWARM_STATE)]
    assert any(site.swarm.id in each.texts[SWARM_STATE] for each in logs), "the Swarm is lost"
    assert any(has_cluster_key(each.read(paths.SECRETS) or "") for each in files), "the key is lost"


def type_in(site: Site, machine: Machine, command: str) -> str:
    """Run a command on a node, and return what it prints."""

    def apply(change: Change, host: Host) -> None:
        apply_change(change, host)
        assert_nothing_is_lost(site)

    lines: list[str] = []
    machine.clock.t += 1
    try:
        if command.startswith("docker"):
            machine.engine.swarm_leave()
        elif command.startswith("nodeagent reset"):
            reset.refuse_losses(machine.host, force=False, drop_secrets=False)
            reset.reset(machine.host, lambda _: None, apply)
        elif command.startswith("nodeagent leave"):
            step = leave.leave_step(
                without_quorum="--without-quorum" in command, is_forced="--force" in command
            )
            lines.append(run_cycle(machine.spec, machine.host, [step], lambda _: None).message)
        else:
            gone = tuple(re.findall(r"--gone (\S+)", command))
            copies = new_copies_directory(machine.clock.now())
            request = recover.RecoveryRequest(copies, gone, "--rejoin" in command)
            if "--yes" in command:
                recover.recover(machine.spec, machine.host, request, lines.append, apply)
            else:
                recover.show_plan(machine.spec, machine.host, request, lines.append)
    except (RefusedError, HostError) as error:
        lines.append(str(error))
    assert_nothing_is_lost(site)
    return "\n".join(lines)


def follow_all_advice(site: Site) -> None:
    for _ in range(2):
        statuses = make_rounds(site.world)
    for machine in servers_of(site):
        commands = [*COMMAND.findall(statuses.get(machine.name, "")), *REPAIRS]
        typed = set()
        while commands:
            command = commands.pop(0)
            if command not in typed and not DELETES_ON_PURPOSE.search(command):
                typed.add(command)
                commands[:0] = COMMAND.findall(type_in(site, machine, command))


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("servers", [1, 2, 3])
def test_no_printed_command_removes_the_last_copy(
    servers: int, fault: Callable[[Site], None]
) -> None:
    follow_all_advice(broken_site(servers, fault))


@pytest.mark.parametrize("servers", [1, 2, 3])
def test_the_swarm_is_lost_without_the_check_of_rejoin(
    servers: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def rejoin_unchecked(
        _spec: object, _state: object, request: recover.RecoveryRequest
    ) -> plan.Plan:
        move_away = MoveDataAway(SWARM_STATE.parent, request.copies_directory / "swarm")
        return plan.change(StopEngine(), move_away, StartUnit(paths.ENGINE_UNIT))

    monkeypatch.setattr(recover, "_rejoin_swarm", rejoin_unchecked)
    with pytest.raises(AssertionError, match="the Swarm is lost"):
        follow_all_advice(broken_site(servers, all_addresses))


def test_no_step_can_make_the_last_manager_leave() -> None:
    site = broken_site(1, lambda _: None)
    with pytest.raises(HostError, match="no other manager of that Swarm answers"):
        LeaveSwarm("of any reason").apply(site["server1"].host)
    assert_nothing_is_lost(site)


def test_a_manager_of_another_swarm_is_not_a_copy() -> None:
    site = broken_site(2, other_managers_left)
    site["server2"].engine.swarm_init(site["server2"].address, {})
    assert swarm_copies.is_last_copy(site["server1"].host)


def test_reset_keeps_the_quarantined_state_of_the_only_manager() -> None:
    site = Site(1)
    clone = site.world.clone(site["server1"], "server9", "10.0.0.9")
    site.lose("server1")
    clone.boot()
    assert any(
        "nodeagent-aside/1/swarm may be the last" in loss for loss in reset.losses(clone.host)
    )


def set_aside(servers: int) -> Site:
    """Return a cluster whose servers have all rejoined at new addresses, as 0.6.0 let them."""
    site = broken_site(servers, all_addresses)
    make_rounds(site.world)
    for machine in servers_of(site):
        copy = new_copies_directory(machine.clock.now()) / "swarm"
        move_away = MoveDataAway(SWARM_STATE.parent, copy)
        for change in (StopEngine(), move_away, StartUnit(paths.ENGINE_UNIT)):
            apply_change(change, machine.host)
    return site


def assert_swarm_is_back(site: Site) -> None:
    assert not all(make_rounds(site.world) for _ in range(3))
    assert list(site.world.swarms.values()) == [site.swarm]
    assert site.swarm.managers == {machine.name for machine in servers_of(site)}
    assert site.world.duplicate_starts == []


@pytest.mark.parametrize("servers", [1, 2, 3])
def test_recover_puts_back_what_was_set_aside(servers: int) -> None:
    site = set_aside(servers)
    if servers == 1:
        assert make_rounds(site.world)["server1"].endswith(ADVICE)
    site.follow_plan()
    assert_swarm_is_back(site)


@pytest.mark.parametrize("changes", range(1, 5))
def test_putting_back_can_be_interrupted(changes: int) -> None:
    site = set_aside(1)
    site.shell.commands_left = changes
    with contextlib.suppress(Killed):
        site.follow_plan()
    site.shell.commands_left = float("inf")
    make_rounds(site.world)
    site.follow_plan()
    assert_swarm_is_back(site)


def test_a_copy_that_is_older_than_a_backup_is_not_put_back() -> None:
    site = set_aside(1)
    server = site["server1"]
    backup = backup_names.file_name("demo", server.clock.now() + 60, "0" * 64)
    server.files.texts[paths.BACKUPS / backup] = ""
    with pytest.raises(RefusedError, match="nodeagent restore demo"):
        site.recover(is_confirmed=True)
