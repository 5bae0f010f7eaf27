"""Classic Swarm's containers run, and what its manager believes is what Consul says."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from nodeagent.agent.classic import classic_swarm
from nodeagent.agent.classic.classic_swarm import (
    JOIN_CONTAINER,
    LEADER_KEY,
    MANAGER_CONTAINER,
    MembershipState,
    container_definitions,
)
from nodeagent.agent.converge.changes import RunContainer, WriteFile
from nodeagent.agent.converge.cluster_changes import ReleaseLock
from nodeagent.agent.converge.markers import GracePeriod
from nodeagent.core import paths
from nodeagent.core.errors import Secret
from nodeagent.machine.model import ContainerState, EngineInfo, Entry, ManagerInfo, SwarmInfo, Unit
from nodeagent.spec.spec import NodeSpec
from tests.unit.expect import plan_lines
from tests.unit.fakes import make_spec

TOKEN = "11111111-2222-3333-4444-555555555555"
SHA = "ab" * 32
SERVER, WORKER = make_spec("server"), make_spec("worker")
FROM_ARCHIVE = make_spec(
    "server", swarm=f"{{image: 'swarm:own', archive: /srv/swarm.tar, sha256: {SHA}}}"
)
ME, OTHER = "10.10.0.11:4000", "10.10.0.12:4000"
MY_ENGINE, NODES = "10.10.0.11:2376", ("10.10.0.11:2376", "10.10.0.12:2376", "10.10.0.21:2376")
ENGINE = EngineInfo("20.10.5", {"cluster-store": "consul://127.0.0.1:8500"}, SwarmInfo())
ACTIVE = Unit("loaded", "active", "run-0", "enabled")
HEALTHY = dict.fromkeys(NODES, "Healthy")


def running(spec: NodeSpec, **changes: ContainerState) -> dict[str, ContainerState]:
    found = {
        container.name: ContainerState(container.definition, "running")
        for container in container_definitions(spec, "10.10.0.11", "tls", Secret(TOKEN))
    }
    return found | {name.replace("_", "-"): state for name, state in changes.items()}


def held(by: str, session: str = "session-1") -> Entry:
    return Entry(by, 9, session)


def grace(marker_text: str | None, now_s: float = 100.0) -> GracePeriod:
    return GracePeriod(paths.MANAGER_MISMATCH, marker_text, now_s)


PRIMARY = MembershipState(
    address="10.10.0.11",
    engine=ENGINE,
    system_engine=ACTIVE,
    system_engine_answers=True,
    has_image=True,
    containers=running(SERVER),
    token=Secret(TOKEN),
    tls_digest="tls",
    registered=frozenset(NODES),
    leader=held(ME),
    manager=ManagerInfo("primary", ME, HEALTHY),
    mismatch_grace=grace(None),
)
REPLICA = replace(PRIMARY, leader=held(OTHER), manager=ManagerInfo("replica", OTHER, HEALTHY))
MEMBER = replace(PRIMARY, containers=running(WORKER), manager=None)
INTRODUCE = "do introduce this Engine to 10.10.0.12, 10.10.0.21"
MARK_CHECKED = f"do write {paths.STOPPED_CONTAINERS_CHECKED}"
RUN_JOIN = "do run container swarm-join (swarm:1.2.9) in the System Engine"
RUN_MANAGER = "do run container swarm-manager (swarm:1.2.9) in the System Engine"


def changed(state: MembershipState, name: str, **fields: Any) -> MembershipState:
    """The same with one container in another state."""
    container = replace(state.containers[name], **fields)
    return replace(state, containers={**state.containers, name: container})


@pytest.mark.parametrize(
    ("spec", "state", "plan"),
    [
        pytest.param(
            SERVER, PRIMARY,
            [f"done primary of classic Swarm (primary {ME}), 3 of 3 Engines healthy"],
            id="primary",
        ),
        pytest.param(
            SERVER, REPLICA,
            [f"done replica of classic Swarm (primary {OTHER}), 3 of 3 Engines healthy"],
            id="replica",
        ),
        pytest.param(WORKER, MEMBER, ["done Engine of classic Swarm, one of 3"], id="worker"),
        pytest.param(
            SERVER, replace(PRIMARY, engine=None),
            ["wait docker.service to answer on its socket"], id="engine-silent",
        ),
        pytest.param(
            SERVER, replace(PRIMARY, engine=replace(ENGINE, swarm=SwarmInfo("active", "n", True))),
            ["block this Engine is in a native Swarm, and the cluster's is classic",
             "fix if nobody needs that one: docker swarm leave --force"],
            id="engine-in-a-native-swarm",
        ),
        pytest.param(
            SERVER, replace(PRIMARY, engine=replace(ENGINE, options={"cluster-store": ""})),
            ["wait the Engine to keep its networks in Consul"], id="engine-without-cluster-store",
        ),
        pytest.param(
            SERVER, replace(PRIMARY, token=None), ["wait the Engine's token for Consul"],
            id="token-not-made-yet",
        ),
        pytest.param(
            WORKER, replace(MEMBER, system_engine=replace(ACTIVE, enabled="disabled")),
            ["do enable nodeagent-engine.service"], id="consul-is-a-binary",
        ),
        pytest.param(
            WORKER,
            replace(MEMBER, system_engine=replace(ACTIVE, active="inactive"), containers={}),
            ["do start nodeagent-engine.service"], id="system-engine-stopped",
        ),
        pytest.param(
            WORKER, replace(MEMBER, system_engine_answers=False, containers={}),
            ["wait the System Engine to answer on its socket"], id="system-engine-silent",
        ),
        pytest.param(
            SERVER, replace(PRIMARY, has_image=False), ["do pull image swarm:1.2.9"],
            id="image-from-the-registry",
        ),
        pytest.param(
            FROM_ARCHIVE, replace(PRIMARY, has_image=False), ["do fetch /srv/swarm.tar"],
            id="image-from-an-archive",
        ),
        pytest.param(
            FROM_ARCHIVE, replace(PRIMARY, has_image=False, has_archive=True),
            [f"do load image swarm:own from /var/lib/nodeagent/images/{SHA}"],
            id="archive-is-here",
        ),
        pytest.param(
            SERVER, replace(PRIMARY, containers={}), [RUN_JOIN, RUN_MANAGER], id="server-first-time"
        ),
        pytest.param(
            WORKER, replace(MEMBER, containers={}), [RUN_JOIN], id="worker-first-time"
        ),
        pytest.param(
            SERVER,
            replace(PRIMARY, containers={JOIN_CONTAINER: running(SERVER)[JOIN_CONTAINER]}),
            [RUN_MANAGER],
            id="killed-between-the-two",
        ),
        pytest.param(
            SERVER, replace(PRIMARY, tls_digest="renewed"), [RUN_MANAGER],
            id="certificate-renewed-which-only-the-manager-has-read",
        ),
        pytest.param(
            SERVER, replace(PRIMARY, token=Secret("another")), [RUN_JOIN, RUN_MANAGER],
            id="another-token",
        ),
        pytest.param(
            SERVER, replace(PRIMARY, address="10.10.0.99"), [RUN_JOIN, RUN_MANAGER],
            id="address-changed",
        ),
        pytest.param(
            WORKER, replace(MEMBER, containers=running(SERVER)),
            ["do remove container swarm-manager from the System Engine"],
            id="a-server-became-a-worker",
        ),
        pytest.param(
            SERVER, changed(PRIMARY, MANAGER_CONTAINER, status="exited"),
            ["do start container swarm-manager in the System Engine"], id="manager-stopped",
        ),
        pytest.param(
            SERVER, changed(PRIMARY, JOIN_CONTAINER, status="restarting", restarts=2),
            ["wait container swarm-join to restart"], id="ended-twice",
        ),
        pytest.param(
            SERVER,
            changed(PRIMARY, JOIN_CONTAINER, status="restarting", restarts=3,
                    last_lines=("a", "no Consul")),
            ["block container swarm-join does not start: no Consul",
             "fix docker -H unix:///run/nodeagent-engine/docker.sock logs swarm-join"],
            id="crash-loop",
        ),
        pytest.param(
            SERVER, changed(PRIMARY, MANAGER_CONTAINER, status="restarting", restarts=3),
            ["block container swarm-manager does not start: its log is empty",
             "fix docker -H unix:///run/nodeagent-engine/docker.sock logs swarm-manager"],
            id="crash-loop-with-an-empty-log",
        ),
        pytest.param(
            SERVER, changed(PRIMARY, MANAGER_CONTAINER, status="running", restarts=7),
            [f"done primary of classic Swarm (primary {ME}), 3 of 3 Engines healthy"],
            id="it-crashed-some-day-and-runs",
        ),
        pytest.param(
            WORKER, replace(MEMBER, registered=frozenset(NODES[1:])),
            ["wait this Engine to be registered in Consul for Swarm's managers"],
            id="not-registered-yet",
        ),
        pytest.param(
            SERVER, replace(REPLICA, manager=ManagerInfo("replica", OTHER, {NODES[1]: "Healthy"})),
            ["wait the Swarm manager to reach this node's Engine: not known to it yet"],
            id="own-engine-unknown-to-the-manager",
        ),
        pytest.param(
            SERVER,
            replace(REPLICA, manager=ManagerInfo(
                "replica", OTHER, {**HEALTHY, MY_ENGINE: "Pending"})),
            ["wait the Swarm manager to reach this node's Engine: Pending"],
            id="own-engine-not-reached",
        ),
        pytest.param(
            SERVER,
            replace(REPLICA, restart_is_due=True, manager=ManagerInfo(
                "replica", OTHER, {**HEALTHY, MY_ENGINE: "Unhealthy"})),
            [f"done replica of classic Swarm (primary {OTHER}), 2 of 3 Engines healthy"],
            id="own-engine-not-reached-until-a-restart-that-is-due",
        ),
        pytest.param(
            SERVER,
            replace(REPLICA, manager=ManagerInfo(
                "replica", OTHER, {**HEALTHY, NODES[2]: "Unhealthy"})),
            [f"done replica of classic Swarm (primary {OTHER}), 2 of 3 Engines healthy"],
            id="another-nodes-engine-is-that-nodes-business",
        ),
        pytest.param(
            SERVER,
            replace(PRIMARY, invocation="2", checked_invocation=None, stopped_containers=("web",)),
            [f"do write {paths.ENGINE_RESTART_PENDING}", MARK_CHECKED],
            id="containers-that-did-not-start-with-the-engine",
        ),
        pytest.param(
            SERVER,
            replace(PRIMARY, invocation="3", checked_invocation="2", stopped_containers=("web",)),
            [INTRODUCE, MARK_CHECKED], id="one-restart-for-that-in-each-boot",
        ),
        pytest.param(
            WORKER, replace(MEMBER, invocation="2", checked_invocation=None),
            [INTRODUCE, MARK_CHECKED],
            id="all-containers-started-with-the-engine",
        ),
        pytest.param(
            SERVER, replace(PRIMARY, invocation="2", registered=frozenset({MY_ENGINE})),
            [MARK_CHECKED], id="no-other-engine-is-there-yet",
        ),
    ],
)  # fmt: skip
def test_each_state_of_a_classic_membership_has_its_plan(
    spec: NodeSpec, state: MembershipState, plan: list[str]
) -> None:
    assert plan_lines(classic_swarm.diff(spec, state)) == plan


# Each mismatch: the observed state, its description, its grace period, and the remedy.
RELEASE = f"do release {LEADER_KEY}"
RESTART = "do restart container swarm-manager in the System Engine: "
NO_PRIMARY = "it knows of no primary, which is"
NO_ROLE = "it takes itself for the primary, which is"
MISMATCHES = {
    "its-own-old-lock-is-in-its-way": (
        replace(PRIMARY, manager=ManagerInfo("replica", ME, HEALTHY)),
        "session-1 is of this manager's earlier life", 2.0, RELEASE,
    ),
    "it-holds-the-lock-and-does-not-answer": (
        replace(PRIMARY, manager=None),
        "session-1 is of this manager's earlier life", 2.0, RELEASE,
    ),
    "two-primaries": (
        replace(PRIMARY, leader=held(OTHER)),
        f"{NO_ROLE} {OTHER}", 5.0, f"{RESTART}{NO_ROLE} {OTHER}",
    ),
    "primary-without-a-lock": (
        replace(PRIMARY, leader=held(ME, "")),
        f"{NO_ROLE} nobody", 5.0, f"{RESTART}{NO_ROLE} nobody",
    ),
    "primary-without-a-key": (
        replace(PRIMARY, leader=None),
        f"{NO_ROLE} nobody", 5.0, f"{RESTART}{NO_ROLE} nobody",
    ),
    "it-follows-nobody": (
        replace(REPLICA, manager=ManagerInfo("replica", "", HEALTHY)),
        f"{NO_PRIMARY} {OTHER}", 2.0, f"{RESTART}{NO_PRIMARY} {OTHER}",
    ),
    "nobody-leads": (
        replace(REPLICA, manager=ManagerInfo("replica", "", HEALTHY), leader=None),
        f"{NO_PRIMARY} nobody", 2.0, f"{RESTART}{NO_PRIMARY} nobody",
    ),
    "it-listens-and-gives-no-answer": (
        replace(PRIMARY, manager=None, is_manager_unresponsive=True),
        "it listens and gives no answer", 30.0, f"{RESTART}it listens and gives no answer",
    ),
    "it-sees-no-engines": (
        replace(REPLICA, manager=ManagerInfo("replica", OTHER, {})),
        "it sees none of 3 Engines", 30.0, f"{RESTART}it sees none of 3 Engines",
    ),
}  # fmt: skip
START_GRACE = [f"do write {paths.MANAGER_MISMATCH}"]
CLEAR_GRACE = f"do remove {paths.MANAGER_MISMATCH}"


@pytest.mark.parametrize("name", MISMATCHES)
def test_a_mismatch_counts_once_it_has_lasted(name: str) -> None:
    state, description, grace_s, remedy = MISMATCHES[name]
    began = 100.0
    plan = classic_swarm.diff(SERVER, state)
    assert plan_lines(plan) == START_GRACE
    [made] = plan.changes
    assert isinstance(made, WriteFile)
    marker_text = made.text
    assert marker_text == f"{began:.3f} {description}"

    def after(elapsed_s: float) -> list[str]:
        later = replace(state, mismatch_grace=grace(marker_text, began + elapsed_s))
        return plan_lines(classic_swarm.diff(SERVER, later))

    wait = [f"wait the Swarm manager to agree with Consul: {description}"]
    assert after(0.0) == wait
    assert after(grace_s - 0.01) == wait
    assert after(grace_s) == [CLEAR_GRACE, remedy]


@pytest.mark.parametrize(("earlier", "later"), list(itertools.permutations(MISMATCHES, 2)))
def test_another_mismatch_begins_anew(earlier: str, later: str) -> None:
    old, (state, description, grace_s, remedy) = MISMATCHES[earlier][1], MISMATCHES[later]
    plan = plan_lines(
        classic_swarm.diff(SERVER, replace(state, mismatch_grace=grace(f"0.000 {old}")))
    )
    assert plan == ([CLEAR_GRACE, remedy] if old == description else START_GRACE)
    assert grace_s < 100.0


@pytest.mark.parametrize(
    "state",
    [
        pytest.param(PRIMARY, id="all-is-healthy"),
        pytest.param(replace(REPLICA, manager=None), id="the-manager-is-silent"),
        pytest.param(
            changed(PRIMARY, MANAGER_CONTAINER, status="exited"), id="the-manager-has-ended"
        ),
        pytest.param(replace(PRIMARY, containers={}), id="the-manager-is-gone"),
    ],
)
def test_a_mismatch_that_ends_is_forgotten(state: MembershipState) -> None:
    """Or the same mismatch, on another day, would seem to have lasted since then."""
    for _, description, _, _ in MISMATCHES.values():
        with_marker = replace(state, mismatch_grace=grace(f"1.000 {description}"))
        assert plan_lines(classic_swarm.diff(SERVER, with_marker)) == [CLEAR_GRACE]


def test_a_manager_that_does_not_answer_and_leads_nobody_is_waited_for() -> None:
    plan = plan_lines(classic_swarm.diff(SERVER, replace(REPLICA, manager=None)))
    assert plan == [f"wait the Swarm manager to answer at {ME}"]


def test_a_lock_of_another_life_and_a_manager_that_crashes_is_left_to_its_time() -> None:
    state = changed(
        replace(MISMATCHES["its-own-old-lock-is-in-its-way"][0]), MANAGER_CONTAINER, status="exited"
    )
    assert plan_lines(classic_swarm.diff(SERVER, state)) == [
        "do start container swarm-manager in the System Engine"
    ]


def test_the_lock_that_is_released_is_the_one_that_was_seen() -> None:
    state, description, _, _ = MISMATCHES["its-own-old-lock-is-in-its-way"]
    [_, release] = classic_swarm.diff(
        SERVER, replace(state, mismatch_grace=grace(f"0.000 {description}"))
    ).changes
    assert isinstance(release, ReleaseLock)
    assert release.session == "session-1"
    renewed = replace(
        state, leader=held(ME, "session-2"), mismatch_grace=grace(f"0.000 {description}")
    )
    assert plan_lines(classic_swarm.diff(SERVER, renewed)) == START_GRACE, "that one is younger"


def definitions(
    spec: NodeSpec, address: str = "10.10.0.11", tls: str = "t", token: str = TOKEN
) -> str:
    return repr(
        [
            container.definition
            for container in container_definitions(spec, address, tls, Secret(token))
        ]
    )


def test_a_servers_containers_have_the_expected_commands_and_token() -> None:
    join, manager = container_definitions(SERVER, "10.10.0.11", "tls", Secret(TOKEN))
    assert join.command == (
        *("join", "--advertise=10.10.0.11:2376", "--heartbeat=5s", "--ttl=20s", "--delay=0s"),
        "consul://127.0.0.1:8500",
    )
    assert manager.command == (
        *("manage", "--host=tcp://10.10.0.11:4000", "--replication", "--replication-ttl=20s"),
        *("--advertise=10.10.0.11:4000", "--tlsverify", "--tlscacert=/tls/ca.pem"),
        *("--tlscert=/tls/node.pem", "--tlskey=/tls/node.pem", "--heartbeat=5s"),
        "consul://127.0.0.1:8500",
    )
    assert manager.binds == ("/etc/nodeagent/engine-tls:/tls:ro",)
    assert join.binds == (), "it needs no key"
    for container in (join, manager):
        assert (container.image, container.entrypoint, container.dns) == (
            "swarm:1.2.9", ("/swarm",), ("169.254.53.53",)
        )  # fmt: skip
        assert container.token == Secret(TOKEN)
        assert container.capabilities == ()


def test_a_worker_runs_no_manager() -> None:
    assert [
        container.name
        for container in container_definitions(WORKER, "10.10.0.21", "tls", Secret(TOKEN))
    ] == [JOIN_CONTAINER]


@pytest.mark.parametrize(
    ("make", "is_other"),
    [
        pytest.param(lambda: definitions(SERVER), False, id="the-same"),
        pytest.param(lambda: definitions(SERVER, address="10.10.0.12"), True, id="address"),
        pytest.param(lambda: definitions(SERVER, tls="renewed"), True, id="certificate"),
        pytest.param(lambda: definitions(SERVER, token="another"), True, id="token"),
        pytest.param(lambda: definitions(FROM_ARCHIVE), True, id="image"),
        pytest.param(lambda: definitions(WORKER), True, id="role"),
    ],
)
def test_a_definition_shows_what_needs_another_container(
    make: Callable[[], str], is_other: bool
) -> None:
    assert (make() != definitions(SERVER)) == is_other


def test_the_token_is_shown_nowhere() -> None:
    containers = container_definitions(SERVER, "10.10.0.11", "tls", Secret(TOKEN))
    plan = classic_swarm.diff(SERVER, replace(PRIMARY, containers={}))
    assert all(isinstance(change, RunContainer) for change in plan.changes)
    assert len(plan.changes) == len(containers) == 2
    for shown in (containers, plan, PRIMARY, definitions(SERVER), plan_lines(plan)):
        assert TOKEN not in f"{shown} {shown!r}"
