"""Which rows of an overlay network are put back, and when."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

import pytest

from nodeagent import paths
from nodeagent.errors import HostError
from nodeagent.features.overlay_fdb.repair import RowMender, missing_rows
from nodeagent.machine.overlay_fdb import Endpoints, Neighbour, Row, Tables, parse_endpoints
from tests.unit.fakes import World, make_spec

A, B = "10.10.0.21", "10.10.0.22"
TASK, BALANCER, OTHER = (Neighbour(2, f"02:42:0a:00:01:0{n}", f"10.0.1.{n}") for n in (4, 5, 6))
ON_A = Endpoints({TASK.address: A}, frozenset({A, B}))


def row(neighbour: Neighbour, node: str) -> Row:
    return Row(neighbour.device, neighbour.mac, node)


def tables(
    *neighbours: Neighbour, rows: tuple[Row, ...] = (), learned: tuple[Row, ...] = ()
) -> Tables:
    return Tables(frozenset(neighbours), frozenset(rows), frozenset(learned))


RIGHT = tables(TASK, rows=(row(TASK, A),))
CASES = {
    "all-is-there": (RIGHT, set()),
    "lost": (tables(TASK), {row(TASK, A)}),
    "only-learned": (tables(TASK, learned=(row(TASK, B),)), {row(TASK, A)}),
    "names-the-former-node": (tables(TASK, rows=(row(TASK, B),)), {row(TASK, A)}),
    "the-engine-has-yet-to-write-both": (tables(learned=(row(TASK, A),)), set()),
    "nobody-knows-where-it-is": (tables(BALANCER), set()),
    "a-balancer-has-sent": (tables(BALANCER, learned=(row(BALANCER, B),)), {row(BALANCER, B)}),
    "a-stranger-has-sent": (tables(BALANCER, learned=(row(BALANCER, "10.10.0.99"),)), set()),
    "that-node-has-its-balancer": (
        tables(BALANCER, OTHER, rows=(row(OTHER, B),), learned=(row(BALANCER, B),)),
        set(),
    ),
}


@pytest.mark.parametrize(("found", "expected"), CASES.values(), ids=list(CASES))
def test_what_is_missing(found: Tables, expected: set[Row]) -> None:
    assert missing_rows(found, ON_A) == expected


def test_a_mac_address_that_two_nodes_have_gets_no_row() -> None:
    twin = OTHER._replace(mac=TASK.mac)
    endpoints = Endpoints({TASK.address: A, twin.address: B})
    assert missing_rows(tables(TASK, twin), endpoints) == set()


def test_an_address_that_is_here_or_on_two_nodes_gets_no_row() -> None:
    places = (("10.0.1.4", A), ("10.0.1.4", B), ("10.0.1.4", B), ("10.0.1.5", A), ("10.0.1.6", B))
    tasks = [{"EndpointIP": address, "Info": {"Host IP": node}} for address, node in places]
    network = {
        "Services": {"web": {"Tasks": tasks}},
        "Containers": {"id": {"IPv4Address": "10.0.1.5/24"}},
        "Peers": [{"IP": A}, {"IP": B}],
    }
    found = tables(TASK, BALANCER, OTHER, learned=(row(TASK, A), row(BALANCER, A)))
    assert missing_rows(found, parse_endpoints(network)) == {row(OTHER, B)}


@dataclass
class OneOverlay:
    """`Overlays` in memory."""

    now: Tables
    known: Endpoints | None = ON_A  # None: the Engine does not answer
    questions: int = 0
    done: list[tuple[str, Row]] = field(default_factory=list)

    def names(self) -> list[str]:
        return ["1-abc"]

    def tables(self, _overlay: str) -> Tables:
        return self.now

    def endpoints(self, overlay: str) -> Endpoints:
        self.questions += 1
        if self.known is None:
            raise HostError("ask about", overlay, "timed out")
        return self.known

    def write(self, _overlay: str, row: Row) -> None:
        self.done.append(("write", row))
        others = {each for each in self.now.rows if each.mac != row.mac}
        self.now = replace(self.now, rows=frozenset({*others, row}))

    def remove(self, _overlay: str, row: Row) -> None:
        self.done.append(("remove", row))
        self.now = replace(self.now, rows=self.now.rows - {row})

    def wait(self, _timeout_s: float) -> bool:
        raise AssertionError("it was to end")


def mender_of(overlay: OneOverlay) -> RowMender:
    host = World().machine(make_spec(), "10.10.0.11").host
    return RowMender(overlay, host.files, host.clock)


def look(mender: RowMender, times: int, every_s: float = 1) -> None:
    for _ in range(times):
        mender.look()
        mender.clock.wait(every_s)


def test_a_row_is_written_at_the_second_look_and_once() -> None:
    overlay = OneOverlay(tables(TASK))
    mender = mender_of(overlay)
    assert mender.look()
    assert overlay.done == []
    look(mender, 1)
    assert overlay.now == RIGHT
    look(mender, 5)
    assert overlay.done == [("write", row(TASK, A))]


def test_an_engine_between_its_two_writes_is_left_alone() -> None:
    overlay = OneOverlay(tables(TASK))
    mender = mender_of(overlay)
    look(mender, 1)
    overlay.now = RIGHT
    look(mender, 5)
    assert overlay.done == []


def test_a_balancer_gets_the_row_that_it_had_but_not_that_of_its_forerunner() -> None:
    overlay = OneOverlay(tables(BALANCER, rows=(row(BALANCER, B),)))
    mender = mender_of(overlay)
    for found in (overlay.now, tables(BALANCER), tables(), tables(BALANCER)):
        overlay.now = found
        look(mender, 3)
    assert overlay.done == [("write", row(BALANCER, B))]


def test_only_a_row_that_was_put_back_is_removed_when_its_neighbour_is_gone() -> None:
    overlay = OneOverlay(tables(TASK, rows=(row(OTHER, B),)))
    mender = mender_of(overlay)
    look(mender, 3)
    overlay.now = replace(overlay.now, neighbours=frozenset())
    look(mender, 3)
    assert overlay.now == tables(rows=(row(OTHER, B),))


def test_a_row_that_was_left_behind_is_replaced_when_its_address_is_on_another_node() -> None:
    overlay = OneOverlay(tables(rows=(row(TASK, B),)))
    mender = mender_of(overlay)
    look(mender, 3)
    overlay.now = tables(TASK, rows=(row(TASK, B),))
    look(mender, 2)
    assert overlay.now == RIGHT


@pytest.mark.parametrize(("found", "most"), [(RIGHT, 2), (tables(BALANCER), 9)])
def test_in_two_hours_without_a_change_the_engine_is_seldom_asked(found: Tables, most: int) -> None:
    overlay = OneOverlay(found)
    look(mender_of(overlay), 120, every_s=60)
    assert 2 <= overlay.questions <= most


def test_nothing_is_written_until_the_engine_answers() -> None:
    overlay = OneOverlay(tables(TASK), known=None)
    mender = mender_of(overlay)
    look(mender, 100)
    assert overlay.done == []
    overlay.known = ON_A
    look(mender, 2)
    assert overlay.now == RIGHT


def test_on_a_paused_node_it_writes_nothing_and_ends() -> None:
    overlay = OneOverlay(tables(TASK))
    mender = mender_of(overlay)
    look(mender, 1)
    mender.files.write(paths.PAUSED, "{}", None)
    look(mender, 2)
    mender.run()
    assert overlay.done == []
