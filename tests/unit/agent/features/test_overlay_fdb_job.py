"""Which FDB entries of an overlay network are restored, and when."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

import pytest

from nodeagent.agent.features.overlay_fdb_job import FdbRepairer, missing_entries
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.machine.swarm.overlay import (
    FdbEntry,
    Neighbour,
    OverlayEndpoints,
    OverlayTables,
    parse_endpoints,
)
from tests.unit.fakes import World, make_spec

A, B = "10.10.0.21", "10.10.0.22"
TASK, BALANCER, OTHER = (Neighbour(2, f"02:42:0a:00:01:0{n}", f"10.0.1.{n}") for n in (4, 5, 6))
ON_A = OverlayEndpoints({TASK.address: A}, frozenset({A, B}))


def entry(neighbour: Neighbour, node: str) -> FdbEntry:
    return FdbEntry(neighbour.device, neighbour.mac, node)


def tables(
    *neighbours: Neighbour, rows: tuple[FdbEntry, ...] = (), learned: tuple[FdbEntry, ...] = ()
) -> OverlayTables:
    return OverlayTables(frozenset(neighbours), frozenset(rows), frozenset(learned))


RIGHT = tables(TASK, rows=(entry(TASK, A),))
CASES = {
    "all-is-there": (RIGHT, set()),
    "lost": (tables(TASK), {entry(TASK, A)}),
    "only-learned": (tables(TASK, learned=(entry(TASK, B),)), {entry(TASK, A)}),
    "names-the-former-node": (tables(TASK, rows=(entry(TASK, B),)), {entry(TASK, A)}),
    "the-engine-has-yet-to-write-both": (tables(learned=(entry(TASK, A),)), set()),
    "nobody-knows-where-it-is": (tables(BALANCER), set()),
    "a-balancer-has-sent": (tables(BALANCER, learned=(entry(BALANCER, B),)), {entry(BALANCER, B)}),
    "a-stranger-has-sent": (tables(BALANCER, learned=(entry(BALANCER, "10.10.0.99"),)), set()),
    "that-node-has-its-balancer": (
        tables(BALANCER, OTHER, rows=(entry(OTHER, B),), learned=(entry(BALANCER, B),)),
        set(),
    ),
}


@pytest.mark.parametrize(("found", "expected"), CASES.values(), ids=list(CASES))
def test_missing_forwarding_entries_are_found(
    found: OverlayTables, expected: set[FdbEntry]
) -> None:
    assert missing_entries(found, ON_A) == expected


def test_a_mac_address_that_two_nodes_have_gets_no_entry() -> None:
    twin = OTHER._replace(mac=TASK.mac)
    endpoints = OverlayEndpoints({TASK.address: A, twin.address: B})
    assert missing_entries(tables(TASK, twin), endpoints) == set()


def test_an_address_that_is_here_or_on_two_nodes_gets_no_entry() -> None:
    locations = (
        ("10.0.1.4", A),
        ("10.0.1.4", B),
        ("10.0.1.4", B),
        ("10.0.1.5", A),
        ("10.0.1.6", B),
    )
    tasks = [{"EndpointIP": address, "Info": {"Host IP": node}} for address, node in locations]
    network = {
        "Services": {"web": {"Tasks": tasks}},
        "Containers": {"id": {"IPv4Address": "10.0.1.5/24"}},
        "Peers": [{"IP": A}, {"IP": B}],
    }
    found = tables(TASK, BALANCER, OTHER, learned=(entry(TASK, A), entry(BALANCER, A)))
    assert missing_entries(found, parse_endpoints(network)) == {entry(OTHER, B)}


@dataclass
class OneOverlay:
    """`Overlays` in memory."""

    now: OverlayTables
    known: OverlayEndpoints | None = ON_A  # None: the Engine does not answer
    queries: int = 0
    done: list[tuple[str, FdbEntry]] = field(default_factory=list)

    def names(self) -> list[str]:
        return ["1-abc"]

    def tables(self, _overlay: str) -> OverlayTables:
        return self.now

    def endpoints(self, overlay: str) -> OverlayEndpoints:
        self.queries += 1
        if self.known is None:
            raise HostError("ask about", overlay, "timed out")
        return self.known

    def write(self, _overlay: str, entry: FdbEntry) -> None:
        self.done.append(("write", entry))
        others = {each for each in self.now.fdb_entries if each.mac != entry.mac}
        self.now = replace(self.now, fdb_entries=frozenset({*others, entry}))

    def remove(self, _overlay: str, entry: FdbEntry) -> None:
        self.done.append(("remove", entry))
        self.now = replace(self.now, fdb_entries=self.now.fdb_entries - {entry})

    def wait(self, _timeout_s: float) -> bool:
        raise AssertionError("it was to end")


def make_repairer(overlay: OneOverlay) -> FdbRepairer:
    host = World().machine(make_spec(), "10.10.0.11").host
    return FdbRepairer(overlay, host.files, host.clock)


def run_checks(repairer: FdbRepairer, times: int, every_s: float = 1) -> None:
    for _ in range(times):
        repairer.check_overlays()
        repairer.clock.wait(every_s)


def test_an_entry_is_written_at_the_second_check_and_once() -> None:
    overlay = OneOverlay(tables(TASK))
    repairer = make_repairer(overlay)
    assert repairer.check_overlays()
    assert overlay.done == []
    run_checks(repairer, 1)
    assert overlay.now == RIGHT
    run_checks(repairer, 5)
    assert overlay.done == [("write", entry(TASK, A))]


def test_an_engine_between_its_two_writes_is_left_alone() -> None:
    overlay = OneOverlay(tables(TASK))
    repairer = make_repairer(overlay)
    run_checks(repairer, 1)
    overlay.now = RIGHT
    run_checks(repairer, 5)
    assert overlay.done == []


def test_a_balancer_gets_the_entry_that_it_had_but_not_that_of_its_forerunner() -> None:
    overlay = OneOverlay(tables(BALANCER, rows=(entry(BALANCER, B),)))
    repairer = make_repairer(overlay)
    for found in (overlay.now, tables(BALANCER), tables(), tables(BALANCER)):
        overlay.now = found
        run_checks(repairer, 3)
    assert overlay.done == [("write", entry(BALANCER, B))]


def test_only_an_entry_that_was_restored_is_removed_when_its_neighbour_is_gone() -> None:
    overlay = OneOverlay(tables(TASK, rows=(entry(OTHER, B),)))
    repairer = make_repairer(overlay)
    run_checks(repairer, 3)
    overlay.now = replace(overlay.now, neighbours=frozenset())
    run_checks(repairer, 3)
    assert overlay.now == tables(rows=(entry(OTHER, B),))


def test_an_entry_that_was_left_behind_is_replaced_when_its_address_is_on_another_node() -> None:
    overlay = OneOverlay(tables(rows=(entry(TASK, B),)))
    repairer = make_repairer(overlay)
    run_checks(repairer, 3)
    overlay.now = tables(TASK, rows=(entry(TASK, B),))
    run_checks(repairer, 2)
    assert overlay.now == RIGHT


@pytest.mark.parametrize(("found", "most"), [(RIGHT, 2), (tables(BALANCER), 9)])
def test_in_two_hours_without_a_change_the_engine_is_seldom_asked(
    found: OverlayTables, most: int
) -> None:
    overlay = OneOverlay(found)
    run_checks(make_repairer(overlay), 120, every_s=60)
    assert 2 <= overlay.queries <= most


def test_nothing_is_written_until_the_engine_answers() -> None:
    overlay = OneOverlay(tables(TASK), known=None)
    repairer = make_repairer(overlay)
    run_checks(repairer, 100)
    assert overlay.done == []
    overlay.known = ON_A
    run_checks(repairer, 2)
    assert overlay.now == RIGHT


def test_on_a_paused_node_the_repair_writes_nothing_and_ends() -> None:
    overlay = OneOverlay(tables(TASK))
    repairer = make_repairer(overlay)
    run_checks(repairer, 1)
    repairer.files.write(paths.PAUSED, "{}", None)
    run_checks(repairer, 2)
    repairer.run()
    assert overlay.done == []
