"""After any fault, the commands that we print never remove the last copy of anything.

That is the Swarm's state, the newest of Consul's data, the newest rows of a volume, and the key.
The owner here is careless. They type every command that `status`, `diagnose` or a refusal offers,
whatever its conditions, unless its stated purpose is to delete the Swarm or the key.
"""

from __future__ import annotations

import contextlib
import functools
import re
from collections.abc import Callable
from pathlib import Path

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
from nodeagent.core.advice import as_text
from nodeagent.core.errors import Exit, HostError, RefusedError
from nodeagent.machine.protocols import Host
from nodeagent.shared.backups import backup_names
from nodeagent.shared.records.volume_records import location_label
from nodeagent.spec.cluster_secrets import has_cluster_key
from tests.unit.fakes import SWARM_STATE, Machine
from tests.unit.laptop.nodes import Killed
from tests.unit.laptop.recover.diagnosis import findings
from tests.unit.laptop.recover.test_recover import (
    ADVICE,
    CONSULS_LOG,
    Site,
    _in_one_thread,  # noqa: F401  importing this autouse fixture applies it here
    make_rounds,
)
from tests.unit.shared.volumes.cluster import service
from tests.unit.simulation.consul import FakeConsul
from tests.unit.simulation.engine import EXPIRED

COMMAND = re.compile(
    r"(?:nodeagent (?:recover(?: demo)?|leave|reset)|docker swarm leave|docker volume rm data"
    r"|systemctl restart docker)(?: --[\w-]+(?: server\d)?)*"
)
RECOVER = "nodeagent recover demo"
REPAIRS = ("nodeagent recover --rejoin", "nodeagent recover", "nodeagent leave", "nodeagent reset")
DELETES_ON_PURPOSE = re.compile(r"--drop-swarm|reset --force|--drop-secrets")
# The other fixes of `diagnose` here, which only make the agent do its usual work.
HARMLESS = re.compile(r"nodeagent apply|systemctl restart nodeagent|rm \S+/node-token.json")
ROWS = Path("/var/lib/docker/volumes/data/_data/rows")
QUARANTINED = Path("/var/lib/docker/nodeagent-aside/1/swarm")
LABEL = location_label("data")
Fault = Callable[[Site], None]
full = functools.partial(pytest.param, marks=pytest.mark.full)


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


def consul_elects_no_leader(site: Site) -> None:
    """Its Raft counts more votes than there are servers, and the first server is ahead."""
    site.world.voters |= {"server7", "server8", "server9"}
    site["server1"].files.texts[CONSULS_LOG] += ", and the newest"


def disks_copied(site: Site) -> None:
    for machine in servers_of(site):
        machine.files.texts[paths.INSTANCE_ID] += "of the copy"
        machine.files.texts[paths.MACHINE_ID] += "of the copy"
    site.world.forget_consuls_data()
    site.reboot()


def volume_deleted(site: Site) -> None:
    remove_volume(site["server1"])


def label_moved_to_a_node_without_the_volume(site: Site) -> None:
    remove_volume(site[site.worker])
    del site.swarm.node_labels["server1"][LABEL]
    site.swarm.node_labels.setdefault(site.worker, {})[LABEL] = "true"


def nothing(_site: Site) -> None:
    pass


FAULTS = (
    nothing,
    one_address,
    all_addresses,
    other_servers_lost,
    other_managers_left,
    certificates_expired,
    swarm_nodes_fail_to_start,
    consul_elects_no_leader,
    disks_copied,
    volume_deleted,
    label_moved_to_a_node_without_the_volume,
)


def remove_volume(machine: Machine) -> None:
    machine.files.remove_tree(ROWS.parents[1])
    machine.engine.volume_entries = ()


def broken_site(servers: int, fault: Fault) -> Site:
    """A stopped service has its volume on server1, and an older copy of it on the worker."""
    site = Site(servers)
    site.swarm.services = 1
    stopped, _ = service("shop_db", on=())
    site.swarm.orchestrator.services[stopped.name] = stopped
    site.swarm.node_labels.setdefault("server1", {})[LABEL] = "true"
    for name, rows in (("server1", "rows, and the newest"), (site.worker, "rows")):
        site[name].files.texts[ROWS] = rows
        volume = {"Name": "data", "Driver": "local", "Mountpoint": str(ROWS.parent)}
        site[name].engine.volume_entries = (volume,)
    for machine in servers_of(site):
        machine.files.texts[CONSULS_LOG] = "the owner's keys in Consul"
    make_rounds(site.world)
    fault(site)
    return site


def newest(site: Site, path: Path) -> str:
    """Return the newest copy of a file that is in its place; a longer text is a newer one."""
    machines = servers_of(site) if path == CONSULS_LOG else site.survivors
    return max((machine.files.read(path) or "" for machine in machines), key=len)


def has_swarm_log(site: Site, directory: Path = SWARM_STATE.parent) -> bool:
    for machine in site.survivors:
        membership = machine.files.read(directory / SWARM_STATE.name) or ""
        if f'"{site.swarm.id}"' in membership and machine.files.names(directory / "raft"):
            return True
    return False


class Owner:
    """Types commands, and checks after each change that nothing is lost which the fault has left.

    A copy that a command has set aside does not count: it has to be where its program reads it.
    """

    def __init__(self, site: Site) -> None:
        self.site = site
        self.typed: set[tuple[str, str]] = set()
        self.rows, self.consuls_log = newest(site, ROWS), newest(site, CONSULS_LOG)
        self.swarm_directory = SWARM_STATE.parent if has_swarm_log(site) else QUARANTINED
        for _ in range(2):
            self.statuses = make_rounds(site.world)
        site.shell.apply = self.apply

    def assert_nothing_is_lost(self) -> None:
        site = self.site
        assert has_swarm_log(site, self.swarm_directory), "the Swarm is lost"
        assert newest(site, CONSULS_LOG).startswith(self.consuls_log), "Consul's data is lost"
        assert newest(site, ROWS) == self.rows, "the volume is lost"
        secrets = [machine.files.read(paths.SECRETS) or "" for machine in site.survivors]
        assert any(map(has_cluster_key, secrets)), "the key is lost"
        if self.consuls_log and site.world.leader():  # which replicates its log
            for machine in servers_of(site):
                if machine.consul_is_up:
                    machine.files.texts[CONSULS_LOG] = self.consuls_log

    def apply(self, change: Change, host: Host) -> None:
        apply_change(change, host)
        self.assert_nothing_is_lost()

    def type_in(self, machine: Machine, command: str) -> str:
        """Run a command on a node or on the laptop, and return what it prints."""
        lines: list[str] = []
        machine.clock.t += 1
        try:
            if command.startswith(RECOVER):
                self.site.follow_plan()
            elif command.startswith("nodeagent recover"):
                self._recover(machine, command, lines.append)
            elif command.startswith("nodeagent leave"):
                step = leave.leave_step(
                    without_quorum="--without-quorum" in command, is_forced="--force" in command
                )
                lines.append(run_cycle(machine.spec, machine.host, [step], lambda _: None).message)
            elif command.startswith("nodeagent reset"):
                reset.refuse_losses(machine.host, force=False, drop_secrets=False)
                reset.reset(machine.host, lambda _: None, self.apply)
            elif command.startswith("docker swarm leave"):
                machine.engine.swarm_leave()
            elif command.startswith("docker volume rm"):
                remove_volume(machine)
            else:
                machine.systemd.restart(paths.ENGINE_UNIT)
        except (RefusedError, HostError) as error:
            lines.append(str(error))
        self.assert_nothing_is_lost()
        return "\n".join(map(as_text, lines))

    def _recover(self, machine: Machine, command: str, say) -> None:
        gone = tuple(re.findall(r"--gone (\S+)", command))
        copies = new_copies_directory(machine.clock.now())
        request = recover.RecoveryRequest(copies, gone, "--rejoin" in command)
        if "--yes" in command:
            recover.recover(machine.spec, machine.host, request, say, self.apply)
        else:
            recover.show_plan(machine.spec, machine.host, request, say)

    def follow(self, machine: Machine, text: str, *, has_laptop: bool) -> None:
        """Type each command in a text once, and then each command that it prints."""
        for command in COMMAND.findall(text):
            is_on_laptop = command.startswith(RECOVER)
            entry = ("", RECOVER) if is_on_laptop else (machine.name, command)
            is_skipped = DELETES_ON_PURPOSE.search(command) or (is_on_laptop and not has_laptop)
            if entry not in self.typed and not is_skipped:
                self.typed.add(entry)
                self.follow(machine, self.type_in(machine, command), has_laptop=has_laptop)

    def try_all_repairs(self) -> None:
        """On each server, follow `status` and try each repair. The laptop would end the fault."""
        for machine in servers_of(self.site):
            advice = (self.statuses.get(machine.name, ""), *REPAIRS)
            self.follow(machine, "; ".join(advice), has_laptop=False)

    def follow_diagnose(self) -> None:
        """Diagnose all nodes, and then follow each finding."""
        found = [(each, finding) for each in self.site.survivors for finding in findings(each)]
        for machine, finding in found:
            for fix in finding.fix:
                assert COMMAND.search(fix.command) or HARMLESS.match(fix.command), fix
                place = self.site.world.machines.get(fix.place, machine)
                self.follow(place, fix.command, has_laptop=True)
            self.follow(
                machine, "; ".join((*map(str, finding.look), *finding.evidence)), has_laptop=True
            )


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("servers", [1, 2, 3])
def test_no_printed_command_removes_the_last_copy(servers: int, fault: Fault) -> None:
    Owner(broken_site(servers, fault)).try_all_repairs()


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("servers", [1, full(2), full(3)])
def test_no_fix_of_diagnose_removes_the_last_copy(servers: int, fault: Fault) -> None:
    Owner(broken_site(servers, fault)).follow_diagnose()


@pytest.mark.full
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("servers", [1, 2, 3])
def test_nothing_is_lost_if_diagnose_and_recover_come_last(servers: int, fault: Fault) -> None:
    owner = Owner(broken_site(servers, fault))
    owner.try_all_repairs()
    owner.follow_diagnose()
    owner.type_in(owner.site["server1"], RECOVER)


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
        Owner(broken_site(servers, all_addresses)).try_all_repairs()


@pytest.mark.parametrize("servers", [2, 3])
def test_consuls_data_is_lost_if_rejoin_trusts_any_server_that_answers(
    servers: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(FakeConsul, "probe_leader", lambda _self, address, _name: address)
    owner = Owner(broken_site(servers, consul_elects_no_leader))
    with pytest.raises(AssertionError, match="Consul's data is lost"):
        owner.follow(owner.site["server1"], REPAIRS[0], has_laptop=False)


@pytest.mark.parametrize("servers", [2, full(3)])
def test_the_next_step_after_a_refused_rejoin_gives_consul_a_leader(servers: int) -> None:
    owner = Owner(broken_site(servers, consul_elects_no_leader))
    server = owner.site["server1"]
    refusal = owner.type_in(server, "nodeagent recover --yes --rejoin")
    assert "no other server has a leader" in refusal
    owner.follow(server, refusal, has_laptop=True)
    assert_swarm_is_back(owner.site)


@pytest.mark.parametrize(
    ("fault", "command"),
    [
        (nothing, ("worker2", "docker volume rm data")),
        (one_address, ("", RECOVER)),
        (swarm_nodes_fail_to_start, ("server1", "systemctl restart docker")),
    ],
)
def test_the_owner_finds_commands_in_diagnose(fault: Fault, command: tuple[str, str]) -> None:
    owner = Owner(broken_site(1, fault))
    owner.follow_diagnose()
    assert command in owner.typed


def test_no_step_can_make_the_last_manager_leave() -> None:
    site = broken_site(1, nothing)
    with pytest.raises(HostError, match="no other manager of that Swarm answers"):
        LeaveSwarm("of any reason").apply(site["server1"].host)
    assert has_swarm_log(site)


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


@pytest.mark.parametrize("servers", [1, full(2), full(3)])
def test_recover_names_the_swarm_on_a_copied_disk_and_changes_nothing(servers: int) -> None:
    site = broken_site(servers, disks_copied)
    for _ in range(8):
        make_rounds(site.world)
    site.shell.commands_left = 0
    with pytest.raises(RefusedError, match=f"in {QUARANTINED}, from a copied disk"):
        site.recover(is_confirmed=True)


def test_a_copied_disk_is_not_mentioned_while_other_servers_manage_its_swarm() -> None:
    site = Site(3)
    site["server1"].files.copy_tree(SWARM_STATE.parent, QUARANTINED)
    assert site.recover() == Exit.OK
    assert "nodeagent-aside" not in str(site.laptop.said)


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
