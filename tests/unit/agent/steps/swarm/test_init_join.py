"""One Swarm for the cluster: every state of the record, against every state of this Engine."""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest

from nodeagent.agent.converge.cluster_changes import (
    CLUSTER_LABEL,
    InitSwarm,
    JoinSwarm,
    LeaveSwarm,
    TakeLock,
)
from nodeagent.agent.converge.plan import Plan
from nodeagent.agent.steps import swarm, swarm_state
from nodeagent.agent.steps.swarm_state import NativeState
from nodeagent.machine.model import Entry, Interface, SwarmInfo
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.shared.records.swarm_records import SwarmKeys
from nodeagent.spec.spec import NodeSpec
from tests.unit.expect import assert_golden, plan_lines
from tests.unit.fakes import make_spec

SERVER, WORKER = make_spec("server"), make_spec("worker")
KEYS = SwarmKeys.from_spec(SERVER)
ME, OTHER = "server11", "server12"
OURS, ORPHAN, FOREIGN = "swarm-cluster", "swarm-orphan", "swarm-foreign"
LABELS = {CLUSTER_LABEL: "demo"}
TOKENS = {
    KEYS.worker_entry: Entry(
        json.dumps(
            {"phase": "published", "node": "server12", "swarm_id": "swarm-cluster", "token": "T"}
        ),
        5,
    ),
    KEYS.manager_token: Entry("SWMTKN-manager", 5),
}
MANAGERS = {"10.10.0.12:2377": True, "10.10.0.13:2377": False}


def record(phase: str, node: str, swarm_id: str = "", *, held: bool) -> Entry:
    value = {"phase": phase, "node": node} | ({"swarm_id": swarm_id} if swarm_id else {})
    return Entry(json.dumps(value), 7, "session-1" if held else "")


RECORDS: dict[str, Entry | None] = {
    "no record": None,
    "intent, mine, held": record("intent", ME, held=True),
    "intent, mine, lapsed": record("intent", ME, held=False),
    "intent, other's, held": record("intent", OTHER, held=True),
    "intent, other's, lapsed": record("intent", OTHER, held=False),
    "initialised, mine, held": record("initialised", ME, ORPHAN, held=True),
    "initialised, mine, lapsed": record("initialised", ME, ORPHAN, held=False),
    "initialised, other's, held": record("initialised", OTHER, OURS, held=True),
    "initialised, other's, lapsed": record("initialised", OTHER, OURS, held=False),
    "published, mine, held": record("published", ME, OURS, held=True),
    "published, mine": record("published", ME, OURS, held=False),
    "published, other's": record("published", OTHER, OURS, held=False),
}

ENGINES: dict[str, tuple[SwarmInfo | None, bool]] = {
    "silent": (None, False),
    "inactive": (SwarmInfo(), False),
    "pending, never joined": (SwarmInfo("pending"), False),
    "pending, of the cluster": (SwarmInfo("pending", cluster_id=OURS), False),
    "locked": (SwarmInfo("locked"), False),
    "error": (SwarmInfo("error", error="certificate has expired"), False),
    "orphan of ours, bare": (
        SwarmInfo("active", "n", True, ORPHAN, LABELS, nodes=1),
        True,
    ),
    "with our label, in use": (SwarmInfo("active", "n", True, ORPHAN, LABELS, nodes=1), False),
    "another Swarm": (SwarmInfo("active", "n", True, FOREIGN, {}, nodes=1), True),
    "another cluster's": (
        SwarmInfo("active", "n", True, FOREIGN, {CLUSTER_LABEL: "other"}, nodes=1),
        True,
    ),
    "worker of another": (SwarmInfo("active", "n", False, FOREIGN), False),
    "the cluster's, manager": (SwarmInfo("active", "n", True, OURS, LABELS, nodes=3), False),
    "the cluster's, worker": (SwarmInfo("active", "n", False, OURS), False),
}


def state_with(record_name: str, engine: str) -> NativeState:
    found, is_empty = ENGINES[engine]
    entry = RECORDS[record_name]
    entries = {} if entry is None else {KEYS.state: entry}
    tokens = TOKENS if record_name.startswith("published") else {}
    return NativeState(ME, "10.10.0.11", found, {**entries, **tokens}, MANAGERS, is_empty)


def every_case() -> Iterator[tuple[str, str, str, NativeState, Plan]]:
    for spec, name, engine in itertools.product((SERVER, WORKER), RECORDS, ENGINES):
        state = state_with(name, engine)
        yield spec.role, name, engine, state, swarm.diff_native(spec, state)


def test_the_plans_for_all_records_and_engines_equal_the_golden_table() -> None:
    """The whole decision table; `plan_lines` asserts that each plan has exactly one kind."""
    lines = []
    for (role, name), cases in itertools.groupby(every_case(), lambda case: case[:2]):
        lines.append(f"{role}; record: {name}")
        lines += [f"  {engine:24}  {plan_lines(plan)[0]}" for _, _, engine, _, plan in cases]
    assert_golden("native.table.txt", "\n".join(lines) + "\n")


def test_only_the_holder_of_the_intent_initialises_and_only_an_engine_in_no_swarm() -> None:
    found = [
        (role, name, engine)
        for role, name, engine, _, plan in every_case()
        if any(isinstance(change, InitSwarm) for change in plan.changes)
    ]
    assert found == [("server", "intent, mine, held", "inactive")]


def test_no_swarm_is_left_but_an_orphan_of_ours_or_one_that_was_never_joined() -> None:
    left = {
        engine
        for _, _, engine, _, plan in every_case()
        if any(isinstance(change, LeaveSwarm) for change in plan.changes)
    }
    assert left == {"orphan of ours, bare", "pending, never joined"}


def test_nobody_joins_before_it_is_published_or_from_within_a_swarm() -> None:
    joined = {
        (role, name, engine)
        for role, name, engine, _, plan in every_case()
        if any(isinstance(change, JoinSwarm) for change in plan.changes)
    }
    published = {name for name in RECORDS if name.startswith("published")}
    assert joined == {("worker", name, "inactive") for name in published}


def test_a_held_claim_of_another_is_never_taken_over() -> None:
    takers = {
        name
        for _, name, _, _, plan in every_case()
        for change in plan.changes
        if isinstance(change, TakeLock) and change.key == KEYS.state
    }
    assert "intent, other's, held" not in takers
    assert "initialised, other's, held" not in takers
    assert "intent, other's, lapsed" in takers


def test_a_worker_never_writes_the_record() -> None:
    kinds = {
        type(change)
        for role, _, _, _, plan in every_case()
        for change in plan.changes
        if role == "worker"
    }
    assert {kind.__name__ for kind in kinds} <= {"LeaveSwarm", "JoinSwarm", "ReleaseLock"}


NOT_OURS = [
    f"block Consul's key {KEYS.state} does not hold a record from nodeagent",
    f"fix nodeagent consul kv get {KEYS.state}; if nobody needs it, kv delete",
]


@pytest.mark.parametrize(
    "value",
    [
        pytest.param("", id="empty"),
        pytest.param("hello", id="words"),
        pytest.param("7", id="number"),
        pytest.param("null", id="null"),
        pytest.param("[]", id="list"),
        pytest.param('"intent"', id="string"),
        pytest.param("{}", id="no-keys"),
        pytest.param('{"phase": "intent"}', id="of-nobody"),
        pytest.param(
            '{"phase": "retired", "node": "server12", "swarm_id": "swarm-cluster"}',
            id="phase-of-a-later-version",
        ),
        pytest.param('{"phase": "published", "node": "server12"}', id="published-without-a-swarm"),
        pytest.param('{"phase": ["intent"], "node": "server12"}', id="phase-a-list"),
    ],
)
@pytest.mark.parametrize("engine", ["inactive", "orphan of ours, bare", "the cluster's, manager"])
def test_a_record_that_is_not_ours_blocks(value: str, engine: str) -> None:
    state = replace(state_with("no record", engine), entries={KEYS.state: Entry(value, 3)})
    assert plan_lines(swarm.diff_native(SERVER, state)) == NOT_OURS


PUBLISHED = state_with("published, other's", "inactive")
MEMBER = state_with("published, other's", "the cluster's, manager")


def holding(state: NativeState, holder: str, *, held: bool = True) -> NativeState:
    lock = Entry(holder, 9, "session-9" if held else "")
    return replace(state, entries={**state.entries, KEYS.join_lock: lock})


YOUNG = replace(PUBLISHED, managers={"10.10.0.12:2377": True})


def second(state: NativeState, holder: str) -> NativeState:
    lock = Entry(holder, 10, "session-10")
    return replace(state, entries={**state.entries, KEYS.second_join_lock: lock})


def without(state: NativeState, key: str) -> NativeState:
    return replace(state, entries={k: v for k, v in state.entries.items() if k != key})


@pytest.mark.parametrize(
    ("spec", "state", "plan"),
    [
        pytest.param(
            SERVER, PUBLISHED, ["do take the managers' join lock"], id="manager-joins-under-a-lock"
        ),
        pytest.param(
            SERVER, holding(PUBLISHED, ME),
            ["do join the cluster's Swarm as manager through 10.10.0.12:2377"], id="lock-is-mine",
        ),
        pytest.param(
            SERVER, holding(PUBLISHED, "server13"),
            ["wait server13 to finish joining the Swarm as manager"], id="lock-is-another's",
        ),
        pytest.param(
            SERVER, holding(PUBLISHED, "server13", held=False),
            ["do take the managers' join lock"], id="lock-freed-itself",
        ),
        pytest.param(
            SERVER, holding(PUBLISHED, ME, held=False),
            ["do take the managers' join lock"], id="my-own-lock-freed-itself",
        ),
        pytest.param(
            SERVER, holding(MEMBER, ME),
            ["do release nodeagent/demo/swarm/manager-join"], id="joined-and-killed-with-the-lock",
        ),
        pytest.param(
            SERVER, holding(YOUNG, "server13"), ["do take the managers' join lock"],
            id="the-third-joins-with-the-second",
        ),
        pytest.param(
            SERVER, second(holding(YOUNG, "server13"), ME),
            ["do join the cluster's Swarm as manager through 10.10.0.12:2377"],
            id="the-second-lock-is-mine",
        ),
        pytest.param(
            SERVER, second(holding(YOUNG, "server13"), "server14"),
            ["wait server13 to finish joining the Swarm as manager"], id="the-fourth-waits",
        ),
        pytest.param(
            SERVER, second(PUBLISHED, "server14"),
            ["wait server14 to finish joining the Swarm as manager"],
            id="the-fourth-waits-for-both",
        ),
        pytest.param(
            SERVER, second(MEMBER, ME), ["do release nodeagent/demo/swarm/manager-join-second"],
            id="joined-with-the-second-lock",
        ),
        pytest.param(
            SERVER, holding(MEMBER, "server13"), ["done manager in Swarm swarm-cluster"],
            id="joined-and-another-joins-now",
        ),
        pytest.param(
            SERVER, state_with("published, mine, held", "the cluster's, manager"),
            ["do release nodeagent/demo/swarm/state"], id="published-and-still-held",
        ),
        pytest.param(
            WORKER, PUBLISHED, ["do join the cluster's Swarm as worker through 10.10.0.12:2377"],
            id="worker-joins-through-the-healthy-manager",
        ),
        pytest.param(
            WORKER,
            replace(PUBLISHED, managers={"10.10.0.13:2377": False, "10.10.0.12:2377": False}),
            ["do join the cluster's Swarm as worker through 10.10.0.12:2377 or 10.10.0.13:2377"],
            id="no-manager-passes-so-each-is-tried",
        ),
        pytest.param(
            WORKER, replace(PUBLISHED, managers={}),
            ["wait a Swarm manager to be registered in Consul"], id="no-manager-registered",
        ),
        pytest.param(
            SERVER, replace(PUBLISHED, managers={"10.10.0.11:2377": True}),
            ["wait a Swarm manager to be registered in Consul"], id="never-through-itself",
        ),
        pytest.param(
            make_spec(servers=1), replace(PUBLISHED, managers={"10.10.0.11:2377": True}),
            ["block Swarm swarm-cluster is gone: its one manager, this machine, has left it",
             "fix to get it back from a backup, on your computer: nodeagent restore demo "
             "--machines FILE; if there is none, to create a new Swarm: "
             "nodeagent consul kv delete nodeagent/demo/swarm/state"],
            id="the-only-manager-was-made-to-leave",
        ),
        pytest.param(
            WORKER, without(PUBLISHED, KEYS.worker_entry),
            ["wait a server to initialise the cluster's Swarm"], id="token-of-workers-missing",
        ),
        pytest.param(
            SERVER, without(PUBLISHED, KEYS.manager_token),
            ["wait the cluster's join token in Consul"], id="token-of-managers-missing",
        ),
        pytest.param(
            SERVER, state_with("published, other's", "the cluster's, worker"),
            ["do record which Engine is this server's"], id="demoted-by-hand-or-was-a-worker",
        ),
        pytest.param(
            SERVER,
            replace(state_with("published, other's", "the cluster's, worker"), entries={
                **state_with("published, other's", "the cluster's, worker").entries,
                "nodeagent/demo/swarm/engines/server11": Entry("n", 3)}),
            ["wait another server to make this node a manager of the Swarm"],
            id="and-has-said-so",
        ),
        pytest.param(
            WORKER, MEMBER,
            ["block this node is a manager in the Swarm, and /etc/nodeagent/node.yaml says worker",
             "fix on a manager: docker node demote n"],
            id="promoted-by-hand",
        ),
        pytest.param(
            SERVER, state_with("published, other's", "another Swarm"),
            ["block this Engine is in another Swarm (swarm-foreign); this cluster is swarm-cluster",
             "fix if nobody needs that one: docker swarm leave --force"],
            id="in-another-swarm",
        ),
        pytest.param(
            SERVER, state_with("no record", "another Swarm"),
            ["block this Engine is in another Swarm (swarm-foreign); this cluster has no Swarm yet",
             "fix if nobody needs that one: docker swarm leave --force"],
            id="in-another-swarm-before-there-is-one",
        ),
        pytest.param(
            SERVER, state_with("published, other's", "orphan of ours, bare"),
            ["do leave this Engine's Swarm: it is left over from an interrupted start, "
             "alone and never published"],
            id="superseded-initialiser-comes-back",
        ),
        pytest.param(
            SERVER, state_with("published, other's", "with our label, in use"),
            ["block this Engine is in another Swarm (swarm-orphan); this cluster is swarm-cluster",
             "fix if another server's `docker info` has ClusterID swarm-cluster, and nobody needs "
             "that one: docker swarm leave --force"],
            id="orphan-that-somebody-uses-is-not-left",
        ),
        pytest.param(
            SERVER, replace(state_with("published, other's", "another Swarm"),
                            is_swarm_of_most_servers=True),
            ["do make Swarm swarm-foreign the cluster's: most servers have left swarm-cluster"],
            id="most-servers-were-moved-to-another-by-hand",
        ),
        pytest.param(
            SERVER, state_with("published, other's", "error"),
            ["block the Engine's Swarm state is error: certificate has expired",
             "fix systemctl restart docker.service; if that changes nothing: "
             "nodeagent recover --yes --rejoin"],
            id="certificate-expired",
        ),
        pytest.param(
            replace(SERVER, servers=1), state_with("published, other's", "error"),
            ["block the Engine's Swarm state is error: certificate has expired",
             "fix systemctl restart docker.service; if that changes nothing, restore a backup "
             "onto a new machine"],
            id="the-only-manager-is-not-told-to-leave",
        ),
        pytest.param(
            SERVER,
            replace(MEMBER, swarm=SwarmInfo("error", address="10.10.0.11", error=(
                "failed to listen on remote API address: listen tcp 10.10.0.11:2377: bind: cannot "
                "assign requested address"))),
            ["do restart docker.service: it started before 10.10.0.11 was there"],
            id="its-address-came-late",
        ),
        pytest.param(
            SERVER,
            replace(MEMBER, swarm=replace(
                ENGINES["the cluster's, manager"][0] or SwarmInfo(),
                error="The swarm does not have a leader")),
            ["wait the Swarm: The swarm does not have a leader"], id="managers-without-quorum",
        ),
        pytest.param(
            SERVER,
            replace(MEMBER, swarm=replace(
                ENGINES["the cluster's, manager"][0] or SwarmInfo(), state="pending")),
            ["wait the Engine to reach its Swarm's managers"], id="manager-that-was-given-up",
        ),
        pytest.param(
            SERVER, state_with("no record", "pending, of the cluster"),
            ["wait the Engine to reach its Swarm's managers"],
            id="record-lost-while-the-engine-still-looks-for-its-managers",
        ),
        pytest.param(
            SERVER, state_with("initialised, mine, held", "pending, of the cluster"),
            ["wait the Engine to reach its Swarm's managers"],
            id="killed-after-init-and-the-engine-starts-again",
        ),
        pytest.param(
            SERVER, state_with("initialised, mine, lapsed", "orphan of ours, bare"),
            ["do publish the Swarm's join tokens to the cluster"], id="killed-before-publishing",
        ),
        pytest.param(
            SERVER, state_with("intent, mine, held", "orphan of ours, bare"),
            ["do record the Swarm's id"], id="killed-after-init",
        ),
        pytest.param(
            SERVER, state_with("intent, mine, lapsed", "inactive"),
            ["do claim the cluster's swarm init again"], id="killed-with-the-claim",
        ),
        pytest.param(
            SERVER, state_with("initialised, other's, lapsed", "inactive"),
            ["do take over swarm init from server12, which is gone"], id="initialiser-gone",
        ),
    ],
)  # fmt: skip
def test_each_state_of_init_and_join_has_its_plan(
    spec: NodeSpec, state: NativeState, plan: list[str]
) -> None:
    assert plan_lines(swarm.diff_native(spec, state)) == plan


OLD = "10.10.0.10"
GONE = SwarmInfo("error", cluster_id=OURS, error="bind: cannot assign", address=OLD)
LEAVE = "do leave this Engine's Swarm: this machine's address was 10.10.0.10 and is 10.10.0.11 now"
FIX = f"give this machine {OLD} back; otherwise, on your computer: nodeagent recover demo"
BACK = f"fix bring them back, or {FIX}"
CANNOT = (
    "block this server's address was 10.10.0.10 and is 10.10.0.11 now; it can re-join the Swarm "
    "once 2 of the other managers answer: "
)


def locked_by(node: str) -> dict[str, Entry]:
    return {KEYS.join_lock: Entry(node, 9, "session-9")}


@pytest.mark.parametrize(
    ("spec", "changes", "plan"),
    [
        pytest.param(SERVER, {}, ["do take the managers' join lock"], id="server"),
        pytest.param(SERVER, {"entries": locked_by(ME)}, [LEAVE], id="server-with-the-lock"),
        pytest.param(
            SERVER,
            {"entries": locked_by(OTHER)},
            [f"wait {OTHER} to finish joining the Swarm as manager"],
            id="another-is-at-it",
        ),
        pytest.param(
            SERVER, {"managers": MANAGERS}, [f"{CANNOT}server13 does not", BACK], id="one-is-away"
        ),
        pytest.param(
            SERVER,
            {"managers": {"10.10.0.12:2377": False, "10.10.0.13:2377": False}},
            [f"{CANNOT}10.10.0.12 and server13 do not", BACK],
            id="both-are-away",
        ),
        pytest.param(
            SERVER,
            {"managers": {f"{OLD}:2377": True, "10.10.0.11:2377": True, "10.10.0.12:2377": True}},
            [f"{CANNOT.partition(';')[0]}, and the Swarm has no quorum without it", f"fix {FIX}"],
            id="its-own-registration-is-no-other",
        ),
        pytest.param(WORKER, {}, [LEAVE], id="worker"),
        pytest.param(
            WORKER,
            {"swarm": replace(GONE, state="active", cluster_id=FOREIGN)},
            [
                f"block this Engine is in another Swarm ({FOREIGN}); this cluster is {OURS}",
                "fix if nobody needs that one: docker swarm leave --force",
            ],
            id="a-swarm-of-its-owners",
        ),
        pytest.param(
            SERVER,
            {"swarm": replace(GONE, state="locked")},
            ["block the Engine's Swarm state is locked: bind: cannot assign"],
            id="locked",
        ),
    ],
)
def test_an_engine_that_is_in_the_swarm_at_another_address_has_its_plan(
    spec: NodeSpec, changes: dict[str, Any], plan: list[str]
) -> None:
    both = {"10.10.0.12:2377": True, "10.10.0.13:2377": True}
    entries = {**TOKENS, KEYS.state: record("published", OTHER, OURS, held=False)}
    state = NativeState(ME, "10.10.0.11", GONE, entries, both, names={"10.10.0.13": "server13"})
    entries |= changes.pop("entries", {})
    lines = plan_lines(swarm.diff_native(spec, replace(state, entries=entries, **changes)))
    assert lines[: len(plan)] == plan


@pytest.mark.parametrize(
    ("role", "plan"),
    [
        ("manager", "do demote the former server11 in the Swarm (old)"),
        ("worker", "do remove server11 from the Swarm's list (its entry old)"),
    ],
)
def test_the_join_lock_is_kept_until_a_former_self_is_gone(role: str, plan: str) -> None:
    engine = SwarmInfo("active", "new", True, OURS, LABELS, nodes=4, address="10.10.0.11")
    entries = {KEYS.state: record("published", OTHER, OURS, held=False), **locked_by(ME)}
    state = NativeState(ME, "10.10.0.11", engine, entries, MANAGERS)
    former = (SwarmNode("old", ME, role, "down"),)
    assert plan_lines(swarm.diff_native(SERVER, replace(state, former_entries=former))) == [plan]
    assert plan_lines(swarm.diff_native(SERVER, state)) == [f"do release {KEYS.join_lock}"]


@pytest.mark.parametrize(
    ("addresses", "pool"),
    [
        pytest.param(["10.10.0.11/16", "172.17.0.1/16"], "", id="the-engines-own"),
        pytest.param(["203.0.113.7/24", "10.0.0.2/32"], "10.64.0.0/10", id="hetzners-networks"),
        pytest.param(["10.0.31.5/20"], "10.64.0.0/10", id="amazons-subnets"),
        pytest.param(["10.0.0.4/24", "10.64.3.1/24"], "10.128.0.0/10", id="and-another-network"),
        pytest.param(["10.0.0.4/8", "172.17.0.1/16"], "192.168.128.0/17", id="all-of-ten"),
        pytest.param(["10.0.0.4/8", "192.168.178.20/24"], "", id="nothing-is-free"),
    ],
)
def test_a_new_swarms_networks_hide_none_of_the_machines(addresses: list[str], pool: str) -> None:
    assert swarm_state.free_pool([Interface("eth0", address) for address in addresses]) == pool
