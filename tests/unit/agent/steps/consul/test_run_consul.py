"""Consul runs with the rendered configuration: facts in, plan out, for both runtimes."""

from __future__ import annotations

import hashlib
import json
import uuid
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from nodeagent.agent.converge.cycle import Cycle, run_cycle
from nodeagent.agent.converge.markers import GracePeriod, PendingReload
from nodeagent.agent.step_order import STEPS
from nodeagent.agent.steps import consul, consul_config, identity, kernel, secrets
from nodeagent.agent.steps.consul import HANG_GRACE_S, OUTDATED_KEYS, SERVER_METADATA, SYSTEM_ENGINE
from nodeagent.agent.steps.consul_config import MIN_FREE_BYTES, ConsulState, render
from nodeagent.core import paths
from nodeagent.machine.model import ConsulSelf, ContainerState, Unit
from nodeagent.spec.spec import NodeSpec
from tests.unit.expect import assert_golden, plan_lines
from tests.unit.fakes import NOW, FakeWeb, Machine, World, make_spec

SPEC = make_spec()
ADDRESS, NAME = "10.10.0.11", "server11"
CONFIG = render(SPEC, ADDRESS, NAME)
DEFINITION = consul_config.container_definition(SPEC, CONFIG).definition
UNIT = Unit("loaded", "active", "run-1", "enabled")
AGENT = ConsulSelf(NAME, "dc1", server=True, address=ADDRESS, version="1.21.0")
FOREIGN = ConsulSelf("old-web1", "nyc3", server=False, address="10.10.0.11", version="1.8.7")
RUNNING = ContainerState(DEFINITION, "running")

RIGHT = ConsulState(
    address=ADDRESS,
    hostname=NAME,
    agent=AGENT,
    config=CONFIG,
    unit=UNIT,
    has_spec_archive=False,
    system_engine_answers=True,
    has_image=True,
    container=RUNNING,
)
FRESH = replace(
    RIGHT,
    agent=None,
    config=None,
    unit=Unit("loaded", "inactive", "", "disabled"),
    system_engine_answers=False,
    has_image=False,
    container=None,
)
STARTED = replace(FRESH, unit=UNIT, system_engine_answers=True)
LOADED = replace(STARTED, has_image=True)
DEAD = replace(RIGHT, agent=None)
RELOAD_PENDING = PendingReload(paths.CONSUL_RELOAD_PENDING, is_pending=True)

DIGEST = "ab" * 32
ARCHIVE = f"/var/lib/nodeagent/images/{DIGEST}"
FROM_ARCHIVE = make_spec(consul=f"{{archive: /media/consul.tar, sha256: {DIGEST}}}")
OTHER_CONSUL = [
    "block another Consul runs here already: node old-web1, datacenter nyc3, at 10.10.0.11",
    "fix stop and disable it (systemctl disable --now consul), or leave this node to it",
]
SAME_CONSUL = [
    "block another Consul runs here already: node server11, datacenter dc1, at 10.10.0.11",
    "fix stop and disable it (systemctl disable --now consul), or leave this node to it",
]
CREATE = "do run container consul (hashicorp/consul:1.21) in the System Engine"


@pytest.mark.parametrize(
    ("versions", "flaw"),
    [
        pytest.param("1.7.14 1.8.7 1.8.14 1.9.8 1.10.1", "(CVE-2021-37219)", id="raft"),
        pytest.param("1.8.15 1.8.16 1.9.9 1.9.10 1.10.2 1.10.3", "(consul#11136)", id="any-token"),
        pytest.param("1.8.17 1.9.11 1.10.4 1.11.0 2.0.0", "", id="fixed"),
    ],
)
def test_the_summary_names_the_worst_flaw_of_an_old_consul(versions: str, flaw: str) -> None:
    for version in versions.split():
        state = replace(RIGHT, agent=replace(RIGHT.agent, version=version))
        [line] = plan_lines(consul.diff(SPEC, state))
        assert line.startswith(f"done Consul {version} at ")
        assert ("too old" in line) == bool(flaw), line
        assert line.endswith(flaw)


@pytest.mark.parametrize(
    ("spec", "state", "plan"),
    [
        pytest.param(SPEC, RIGHT, ["done Consul 1.21.0 at 10.10.0.11"], id="all-right"),
        pytest.param(SPEC, FRESH, ["do enable nodeagent-engine.service"], id="first-boot"),
        pytest.param(
            SPEC, replace(FRESH, unit=replace(FRESH.unit, enabled="enabled")),
            ["do start nodeagent-engine.service"], id="enabled-and-stopped",
        ),
        pytest.param(
            SPEC, replace(FRESH, unit=replace(UNIT, active="activating", result="success")),
            ["wait nodeagent-engine.service to start"], id="system-engine-starting",
        ),
        pytest.param(
            SPEC, replace(FRESH, unit=Unit("not-found", "inactive")),
            ["block nodeagent-engine.service is not installed", "fix nodeagent install"],
            id="not-installed",
        ),
        pytest.param(
            SPEC, replace(FRESH, unit=Unit("masked", "inactive")),
            ["block nodeagent-engine.service is masked",
             "fix systemctl unmask nodeagent-engine.service"],
            id="masked",
        ),
        pytest.param(
            SPEC,
            replace(FRESH, unit=replace(UNIT, active="failed"), journal=("one", "no space left")),
            ["block nodeagent-engine.service fails: no space left",
             "fix journalctl -u nodeagent-engine.service"],
            id="system-engine-failed",
        ),
        pytest.param(
            SPEC,
            replace(FRESH, unit=replace(UNIT, active="activating", result="exit-code"),
                    journal=("bad flag",)),
            ["block nodeagent-engine.service fails: bad flag",
             "fix journalctl -u nodeagent-engine.service"],
            id="system-engine-between-two-vain-starts",
        ),
        pytest.param(
            SPEC, replace(STARTED, system_engine_answers=False),
            ["wait the System Engine to answer on its socket"], id="system-engine-silent",
        ),
        pytest.param(
            SPEC, STARTED, ["do pull image hashicorp/consul:1.21"], id="image-from-registry"
        ),
        pytest.param(
            FROM_ARCHIVE, STARTED, ["do fetch /media/consul.tar"], id="image-from-archive-fetched"
        ),
        pytest.param(
            FROM_ARCHIVE, replace(STARTED, has_spec_archive=True),
            [f"do load image hashicorp/consul:1.21 from {ARCHIVE}"],
            id="image-from-archive-loaded",
        ),
        pytest.param(
            SPEC, LOADED,
            ["do write /var/lib/nodeagent/consul/config/consul.json", CREATE],
            id="config-and-container",
        ),
        pytest.param(
            SPEC, replace(LOADED, config=CONFIG), [CREATE], id="killed-before-the-container-ran"
        ),
        pytest.param(
            SPEC, replace(RIGHT, config="{}"),
            ["do write /var/lib/nodeagent/consul/config/candidate/consul.json"],
            id="config-edited-by-hand-and-the-right-one-is-asked-about-first",
        ),
        pytest.param(
            SPEC, replace(RIGHT, config="{}", validation_error=""),
            ["do write /var/lib/nodeagent/consul/config/consul.json"],
            id="config-edited-by-hand",
        ),
        pytest.param(
            SPEC, replace(RIGHT, config="{}", validation_error="invalid config key colour"),
            ["block Consul refuses its new configuration and keeps the old one: "
             "invalid config key colour",
             "fix edit /etc/nodeagent/node.yaml"],
            id="config-refused",
        ),
        pytest.param(
            SPEC, replace(RIGHT, reload=RELOAD_PENDING),
            ["do have Consul read its keys and certificates again",
             "do remove /run/nodeagent/consul-reload-pending"],
            id="keys-changed",
        ),
        pytest.param(
            SPEC, replace(DEAD, reload=RELOAD_PENDING),
            ["wait Consul to answer on 127.0.0.1:8500"], id="keys-changed-while-it-starts",
        ),
        pytest.param(
            make_spec(join="[10.10.0.11, 10.10.0.12]"), replace(RIGHT, validation_error=""),
            ["do write /var/lib/nodeagent/consul/config/consul.json", CREATE],
            id="spec-changed",
        ),
        pytest.param(
            make_spec(datacenter="nyc3"), replace(RIGHT, validation_error=""),
            ["do write /var/lib/nodeagent/consul/config/consul.json", CREATE],
            id="datacenter-changed",
        ),
        pytest.param(
            make_spec(consul="{image: 'hashicorp/consul:1.22'}"), RIGHT,
            ["do run container consul (hashicorp/consul:1.22) in the System Engine"],
            id="image-changed",
        ),
        pytest.param(
            SPEC, replace(DEAD, container=replace(RUNNING, status="exited")),
            ["do start container consul in the System Engine"], id="stopped-by-hand",
        ),
        pytest.param(
            SPEC, DEAD, ["wait Consul to answer on 127.0.0.1:8500"], id="started-a-moment-ago"
        ),
        pytest.param(
            SPEC, replace(DEAD, container=replace(RUNNING, status="lost")),
            ["do run container consul (hashicorp/consul:1.21) in the System Engine"],
            id="ended-while-containerd-was-down",
        ),
        pytest.param(
            SPEC, replace(DEAD, container=replace(RUNNING, restarts=1)),
            ["wait Consul to answer on 127.0.0.1:8500"], id="fell-over-once",
        ),
        pytest.param(
            SPEC, replace(DEAD, container=replace(RUNNING, status="restarting", restarts=1)),
            ["wait Consul to restart"], id="fell-over-and-is-being-restarted",
        ),
        pytest.param(
            SPEC,
            replace(DEAD, container=replace(
                RUNNING, status="restarting", restarts=7,
                last_lines=("==> Starting...", "* invalid key: bogus", "Exit code: 1"))),
            ["block Consul does not start: * invalid key: bogus",
             "fix docker -H unix:///run/nodeagent-engine/docker.sock logs consul"],
            id="crash-looping-with-a-marked-cause",
        ),
        pytest.param(
            SPEC,
            replace(DEAD, container=replace(
                RUNNING, restarts=3, last_lines=("exec format error",))),
            ["block Consul does not start: exec format error",
             "fix docker -H unix:///run/nodeagent-engine/docker.sock logs consul"],
            id="crash-looping-with-one-line",
        ),
        pytest.param(
            SPEC, replace(DEAD, was_down_too_long=True),
            ["do remove /var/lib/nodeagent/consul/data/server_metadata.json",
             "do restart container consul in the System Engine: it was off for too long, and would "
             "wait before it exits"],
            id="off-for-more-than-a-week",
        ),
        pytest.param(
            SPEC, replace(DEAD, was_down_too_long=True, container=None),
            ["do remove /var/lib/nodeagent/consul/data/server_metadata.json"],
            id="off-for-more-than-a-week-and-not-started-yet",
        ),
        pytest.param(
            SPEC,
            replace(DEAD, container=replace(RUNNING, status="restarting", restarts=9),
                    reload=RELOAD_PENDING),
            ["do restart container consul in the System Engine: its keys or certificates were "
             "replaced",
             "do remove /run/nodeagent/consul-reload-pending"],
            id="crash-looping-for-a-file-that-is-right-again",
        ),
        pytest.param(
            SPEC,
            replace(DEAD, container=replace(RUNNING, status="restarting", restarts=9), config=""),
            ["do write /run/nodeagent/consul-reload-pending",
             "do write /var/lib/nodeagent/consul/config/consul.json"],
            id="crash-looping-for-an-empty-configuration",
        ),
        pytest.param(
            SPEC, replace(DEAD, container=replace(RUNNING, status="restarting", restarts=9)),
            ["block Consul does not start: its log is empty",
             "fix docker -H unix:///run/nodeagent-engine/docker.sock logs consul"],
            id="crash-looping-in-silence",
        ),
        pytest.param(
            SPEC, replace(FRESH, agent=FOREIGN), OTHER_CONSUL, id="foreign-consul-on-8500"
        ),
        pytest.param(
            SPEC, replace(FRESH, agent=AGENT), SAME_CONSUL, id="foreign-consul-of-the-same-name"
        ),
        pytest.param(
            SPEC, replace(LOADED, agent=FOREIGN), OTHER_CONSUL, id="foreign-consul-came-first"
        ),
        pytest.param(
            SPEC, replace(RIGHT, container=None),
            ["block Consul still runs under the other consul.runtime: node server11, datacenter "
             "dc1, "
             "at 10.10.0.11",
             "fix systemctl disable --now nodeagent-consul.service"],
            id="the-runtime-was-changed",
        ),
        pytest.param(
            SPEC,
            replace(RIGHT, agent=FOREIGN,
                    container=replace(RUNNING, status="restarting", restarts=5)),
            OTHER_CONSUL, id="foreign-consul-holds-our-port",
        ),
        pytest.param(
            SPEC, replace(RIGHT, agent=FOREIGN), OTHER_CONSUL,
            id="foreign-consul-answers-while-ours-starts",
        ),
        pytest.param(
            SPEC,
            replace(RIGHT, unit=replace(UNIT, active="activating"), system_engine_answers=False,
                    has_image=False, container=None),
            ["wait nodeagent-engine.service to start"],
            id="our-consul-outlives-a-restart-of-the-system-engine",
        ),
        pytest.param(
            SPEC,
            replace(RIGHT, unit=replace(UNIT, active="failed"), system_engine_answers=False,
                    has_image=False, container=None, journal=("boom",)),
            ["block nodeagent-engine.service fails: boom",
             "fix journalctl -u nodeagent-engine.service"],
            id="our-consul-outlives-the-system-engine",
        ),
    ],
)  # fmt: skip
def test_each_state_of_consuls_container_has_its_plan(
    spec: NodeSpec, state: ConsulState, plan: list[str]
) -> None:
    assert plan_lines(consul.diff(spec, state)) == plan


BINARY = make_spec(consul=f"{{runtime: binary, archive: /media/consul.zip, sha256: {DIGEST}}}")
BINARY_CONFIG = render(BINARY, ADDRESS, NAME)
HAS = ConsulState(
    address=ADDRESS,
    hostname=NAME,
    agent=AGENT,
    config=BINARY_CONFIG,
    unit=UNIT,
    has_spec_archive=True,
    binary_source=DIGEST,
)
STOPPED = replace(HAS, agent=None, unit=Unit("loaded", "inactive", "", "enabled"))
MARK_RESTART = "do write /run/nodeagent/consul-restart-pending"
PUT = f"do put the program of {ARCHIVE} at /var/lib/nodeagent/consul/bin/consul"
RECORD_SOURCE = "do record the version of Consul's program"


@pytest.mark.parametrize(
    ("spec", "state", "plan"),
    [
        pytest.param(BINARY, HAS, ["done Consul 1.21.0 at 10.10.0.11"], id="all-right"),
        pytest.param(
            make_spec(consul="{runtime: binary}"), replace(STOPPED, binary_source=None),
            ["block consul.runtime is binary, but no binary is specified",
             "fix set consul.archive and consul.sha256 in /etc/nodeagent/node.yaml"],
            id="no-program-given",
        ),
        pytest.param(
            BINARY, replace(STOPPED, binary_source=None, has_spec_archive=False, config=None),
            ["do fetch /media/consul.zip"], id="first-boot",
        ),
        pytest.param(
            BINARY, replace(STOPPED, binary_source=None, config=None), [PUT, RECORD_SOURCE],
            id="archive-fetched",
        ),
        pytest.param(
            BINARY, replace(HAS, binary_source="cd" * 32), [MARK_RESTART, PUT, RECORD_SOURCE],
            id="another-version-while-running",
        ),
        pytest.param(
            BINARY, replace(STOPPED, config=None),
            ["do write /var/lib/nodeagent/consul/config/consul.json"], id="config-missing",
        ),
        pytest.param(
            BINARY, replace(HAS, config="{}", validation_error=""),
            [MARK_RESTART, "do write /var/lib/nodeagent/consul/config/consul.json"],
            id="config-changed-while-running",
        ),
        pytest.param(
            BINARY, replace(STOPPED, config="{}", unit=replace(UNIT, active="activating")),
            ["do write /var/lib/nodeagent/consul/config/consul.json",
             "do stop nodeagent-consul.service: it may have started with the old configuration"],
            id="config-changed-while-systemd-restarts-it",
        ),
        pytest.param(
            BINARY, replace(HAS, invocation_to_restart="run-1"),
            ["do restart nodeagent-consul.service: its program or configuration changed"],
            id="killed-before-restart",
        ),
        pytest.param(
            BINARY, replace(HAS, invocation_to_restart="run-0"),
            ["done Consul 1.21.0 at 10.10.0.11"], id="killed-after-restart",
        ),
        pytest.param(
            BINARY, replace(STOPPED, unit=replace(STOPPED.unit, enabled="disabled")),
            ["do enable nodeagent-consul.service"], id="disabled",
        ),
        pytest.param(BINARY, STOPPED, ["do start nodeagent-consul.service"], id="stopped"),
        pytest.param(
            BINARY, replace(STOPPED, unit=Unit("not-found", "inactive")),
            ["block nodeagent-consul.service is not installed", "fix nodeagent install"],
            id="not-installed",
        ),
        pytest.param(
            BINARY,
            replace(STOPPED, unit=replace(UNIT, active="activating", result="exit-code"),
                    journal=("==> invalid config key bogus",)),
            ["block nodeagent-consul.service fails: ==> invalid config key bogus",
             "fix journalctl -u nodeagent-consul.service"],
            id="config-that-consul-refuses",
        ),
        pytest.param(
            BINARY, replace(STOPPED, unit=UNIT), ["wait Consul to answer on 127.0.0.1:8500"],
            id="started-a-moment-ago",
        ),
        pytest.param(BINARY, replace(STOPPED, agent=FOREIGN), OTHER_CONSUL,
                     id="foreign-consul-on-8500"),
        pytest.param(BINARY, replace(HAS, agent=FOREIGN), OTHER_CONSUL,
                     id="foreign-consul-answers-while-ours-starts"),
    ],
)  # fmt: skip
def test_each_state_of_consuls_binary_has_its_plan(
    spec: NodeSpec, state: ConsulState, plan: list[str]
) -> None:
    assert plan_lines(consul.diff(spec, state)) == plan


@pytest.mark.parametrize(
    ("name", "spec", "address"),
    [
        ("server", SPEC, ADDRESS),
        ("worker", make_spec("worker", datacenter="nyc3", domain="example"), "10.10.0.21"),
        ("binary", BINARY, ADDRESS),
    ],
)
def test_the_rendered_configuration_equals_the_golden_file(
    name: str, spec: NodeSpec, address: str
) -> None:
    assert_golden(f"consul.{name}.json", render(spec, address, f"{name}1"))


@pytest.mark.parametrize(
    ("join", "retry_join"),
    [
        pytest.param(
            ["10.10.0.11", "10.10.0.12", "10.10.0.13"], ["10.10.0.12", "10.10.0.13"], id="not-self"
        ),
        pytest.param(["10.10.0.11"], [], id="only-self"),
        pytest.param(
            ["servers.example.com", "10.10.0.12", "localhost"], ["10.10.0.12"], id="no-names"
        ),
        pytest.param(
            ["provider=digitalocean region=nyc3 tag_name=demo"],
            ["provider=digitalocean region=nyc3 tag_name=demo"],
            id="cloud-auto-join-is-consuls-own",
        ),
    ],
)
def test_retry_join_follows_from_the_spec(join: list[str], retry_join: list[str]) -> None:
    config = json.loads(render(make_spec(join=json.dumps(join)), ADDRESS, NAME))
    assert config["retry_join"] == retry_join


def test_a_cloud_is_not_asked_twice_a_second() -> None:
    cloud = make_spec(join="['provider=digitalocean tag_name=demo']")
    assert json.loads(render(cloud, ADDRESS, NAME))["retry_interval"] == "15s"


def test_only_servers_have_bootstrap_expect() -> None:
    assert json.loads(render(make_spec(servers=5), ADDRESS, NAME))["bootstrap_expect"] == 5
    assert "bootstrap_expect" not in json.loads(render(make_spec("worker"), ADDRESS, NAME))


def test_another_configuration_is_another_container() -> None:
    assert consul_config.container_definition(SPEC, CONFIG).definition == DEFINITION
    assert consul_config.container_definition(SPEC, CONFIG + " ").definition != DEFINITION


IMAGE_TAR = "from/archive:1 as a file"
IMAGE_DIGEST = hashlib.sha256(IMAGE_TAR.encode()).hexdigest()


def machine_with(consul_section: str, contents: dict[str, str]) -> Machine:
    machine = World().machine(make_spec(consul=consul_section), ADDRESS)
    machine.host = replace(machine.host, web=FakeWeb(machine.files, contents))
    return machine


def machine_in_engine() -> Machine:
    """A node whose Consul the System Engine runs, as older releases have it."""
    machine = machine_with("{}", {})
    machine.systemd.enable(paths.SYSTEM_ENGINE_UNIT)
    return machine


def cycle(machine: Machine) -> Cycle:
    steps = (identity.STEP, kernel.STEP, secrets.STEP, consul.STEP)
    return run_cycle(machine.spec, machine.host, steps, lambda _: None)


def test_consuls_image_is_taken_from_an_archive() -> None:
    machine = machine_with(
        f"{{image: 'from/archive:1', archive: /media/consul.tar, sha256: {IMAGE_DIGEST}}}",
        {"/media/consul.tar": IMAGE_TAR},
    )
    assert cycle(machine).is_ready
    assert machine.files.texts[paths.CONSUL_BINARY] == IMAGE_TAR
    assert machine.files.texts[paths.IMAGES / IMAGE_DIGEST] == IMAGE_TAR


def test_archive_with_a_wrong_digest_is_not_kept() -> None:
    machine = machine_with(
        f"{{image: 'from/archive:1', archive: /media/consul.tar, sha256: {DIGEST}}}",
        {"/media/consul.tar": IMAGE_TAR},
    )
    last = cycle(machine)
    assert last.results[-1].state == "failing"
    assert f"could not fetch /media/consul.tar: its sha256 is {IMAGE_DIGEST}, not {DIGEST}" in (
        last.message
    )
    assert not machine.files.exists(paths.IMAGES / DIGEST)
    assert not machine.files.exists(paths.CONSUL_BINARY)


def test_an_archive_that_holds_another_image_is_refused() -> None:
    machine = machine_with(
        f"{{archive: /media/consul.tar, sha256: {IMAGE_DIGEST}}}", {"/media/consul.tar": IMAGE_TAR}
    )
    last = cycle(machine)
    assert "it holds from/archive:1, not hashicorp/consul:1.21" in last.message
    assert not machine.files.exists(paths.CONSUL_BINARY)


def test_an_image_that_no_registry_has_is_named() -> None:
    machine = machine_with("{image: 'hashicorp/consul:0.0'}", {})
    assert "could not pull hashicorp/consul:0.0: 404 Not Found" in cycle(machine).message


def test_consul_is_not_restarted_by_a_second_cycle() -> None:
    machine = machine_with("{}", {})
    assert cycle(machine).is_ready
    again = cycle(machine)
    assert again.is_ready
    assert again.made_changes == 0
    assert machine.consul_lives == 1


HUNG = "/run/nodeagent/consul-hung"
SINCE = f"1000.000 {SYSTEM_ENGINE}"
WAITS = "answer: it hangs, and is restarted after 3 minutes"
SHORTLY, LONG = 1000 + HANG_GRACE_S - 1, 1000 + HANG_GRACE_S


def grace(marker_text: str, now_s: float = 0.0) -> GracePeriod:
    return GracePeriod(paths.CONSUL_HUNG, marker_text, now_s)


@pytest.mark.parametrize(
    ("state", "plan"),
    [
        pytest.param(replace(DEAD, hang="Consul"), [f"do write {HUNG}"], id="noticed"),
        pytest.param(
            replace(DEAD, hang="Consul", hang_grace=grace("1000.000 Consul", SHORTLY)),
            [f"wait Consul to {WAITS}"], id="for-a-while",
        ),
        pytest.param(
            replace(DEAD, hang="Consul", hang_grace=grace(SINCE, LONG)),
            [f"do write {HUNG}"], id="now-the-other-one",
        ),
        pytest.param(
            replace(DEAD, hang="Consul", hang_grace=grace("1000.000 Consul", LONG)),
            [f"do remove {HUNG}",
             "do restart container consul in the System Engine: no answer for 3 minutes"],
            id="too-long",
        ),
        pytest.param(
            replace(DEAD, hang="Consul", container=None, hang_grace=grace("1.000 Consul", LONG)),
            ["wait an answer from what listens on 127.0.0.1:8500"], id="somebody-elses",
        ),
        pytest.param(
            replace(RIGHT, hang=SYSTEM_ENGINE, hang_grace=grace(SINCE, SHORTLY), container=None),
            [f"wait {SYSTEM_ENGINE} to {WAITS}"], id="the-system-engine-for-a-while",
        ),
        pytest.param(
            replace(RIGHT, hang=SYSTEM_ENGINE, hang_grace=grace(SINCE, LONG), container=None),
            [f"do remove {HUNG}", "do restart nodeagent-engine.service: no answer for 3 minutes"],
            id="the-system-engine-too-long",
        ),
        pytest.param(
            replace(DEAD, hang=OUTDATED_KEYS, hang_grace=grace(f"1000.000 {OUTDATED_KEYS}", 1019)),
            ["wait Consul's restart after 20 seconds: it has loaded keys that are now outdated"],
            id="other-keys-for-a-while",
        ),
        pytest.param(
            replace(RIGHT, hang_grace=grace(SINCE)), [f"do remove {HUNG}"], id="it-is-back"
        ),
        pytest.param(
            replace(RIGHT, free_bytes=MIN_FREE_BYTES - 1),
            ["block the disk is full: /var/lib/nodeagent has 63 MiB left",
             "fix df -h; then docker image prune, or journalctl --vacuum-size=100M"],
            id="disk-full",
        ),
    ],
)  # fmt: skip
def test_a_consul_that_runs_and_does_not_work_has_its_plan(
    state: ConsulState, plan: list[str]
) -> None:
    assert plan_lines(consul.diff(SPEC, state)) == plan


def test_a_program_that_hangs_too_long_is_restarted() -> None:
    state = replace(HAS, agent=None, hang="Consul", hang_grace=grace("1000.000 Consul", LONG))
    again = "do restart nodeagent-consul.service: no answer for 3 minutes"
    assert plan_lines(consul.diff(BINARY, state)) == [f"do remove {HUNG}", again]


@pytest.mark.parametrize(
    ("program", "make", "counts"),
    [
        pytest.param("Consul", lambda: machine_with("{}", {}), (2, 1), id="under-systemd"),
        pytest.param("Consul", machine_in_engine, (2, 0), id="in-the-system-engine"),
        pytest.param(SYSTEM_ENGINE, machine_in_engine, (1, 1), id="the-system-engine"),
    ],
)
def test_a_consul_that_hangs_for_good_is_started_anew_once_and_the_node_goes_on(
    program: str, make: Callable[[], Machine], counts: tuple[int, int]
) -> None:
    machine = make()
    assert cycle(machine).is_ready
    began = machine.clock.t
    machine.hung_programs.add(program)
    while not (last := cycle(machine)).is_ready:
        assert last.message == f"waiting at consul for {program} to {WAITS}"
        machine.clock.t += 5
        assert machine.clock.t - began <= HANG_GRACE_S + 5
    assert machine.clock.t - began >= HANG_GRACE_S
    assert (machine.consul_lives, machine.systemd.restarts) == counts
    assert not machine.files.exists(paths.CONSUL_HUNG)


def test_a_node_gets_over_the_token_of_another_one_and_back() -> None:
    """Consul reads its files again for nobody but who shows the token that it has read before."""
    machine = machine_with("{}", {})
    assert becomes_ready(machine)
    own_token = machine.files.texts[paths.NODE_TOKEN]
    another = json.dumps({**json.loads(own_token), "recovery": str(uuid.uuid4())})
    for lives, text in ((2, another), (3, own_token)):
        machine.files.write(paths.NODE_TOKEN, text, 0o600)
        assert becomes_ready(machine)
        assert machine.consul_lives == lives
        assert not machine.files.exists(paths.CONSUL_HUNG)


def becomes_ready(machine: Machine) -> bool:
    """Whether it is ready within a minute."""
    for _ in range(60):
        if cycle(machine).is_ready:
            return True
        machine.clock.t += 1
    return False


@pytest.mark.parametrize("program", ["Consul", SYSTEM_ENGINE])
def test_a_consul_that_hangs_again_and_again_and_comes_back_is_left_alone(program: str) -> None:
    machine = machine_in_engine()
    cycle(machine)
    for _ in range(5):
        machine.hung_programs.add(program)
        assert not cycle(machine).is_ready
        machine.clock.t += HANG_GRACE_S - 1
        assert not cycle(machine).is_ready
        machine.hung_programs.discard(program)
        assert cycle(machine).is_ready
    assert (machine.consul_lives, machine.systemd.restarts) == (1, 0)


NAMES_CONFIG = render(SPEC, ADDRESS, NAME, serves_dns=True)
ANSWERS_NAMES = replace(
    RIGHT,
    config=NAMES_CONFIG,
    container=replace(
        RUNNING,
        definition=consul_config.container_definition(
            SPEC, NAMES_CONFIG, serves_dns=True
        ).definition,
    ),
    serves_dns=True,
    forwarders=("10.10.0.1", "1.1.1.1"),
)
RECURSORS = '{\n  "recursors": [\n    "10.10.0.1",\n    "1.1.1.1"\n  ]\n}\n'
WRITE_RECURSORS = [
    "do write /run/nodeagent/consul-reload-pending",
    f"do write {paths.CONSUL_RECURSORS}",
]
REMOVE_RECURSORS = [WRITE_RECURSORS[0], f"do remove {paths.CONSUL_RECURSORS}"]


@pytest.mark.parametrize(
    ("version", "changes", "plan"),
    [
        pytest.param("1.17.4", {}, WRITE_RECURSORS, id="it-answers-for-addresses"),
        pytest.param("1.21.0", {"recursors": RECURSORS}, ["done"], id="it-knows-whom-to-ask"),
        pytest.param(
            "1.21.0",
            {"recursors": RECURSORS, "forwarders": ("9.9.9.9",)},
            WRITE_RECURSORS,
            id="the-owner-has-another-server",
        ),
        pytest.param("1.21.0", {"forwarders": ()}, ["done"], id="nobody-to-ask"),
        pytest.param(
            "1.21.0",
            {"recursors": RECURSORS, "forwarders": ()},
            REMOVE_RECURSORS,
            id="nobody-any-more",
        ),
        pytest.param("1.16.6", {}, ["done"], id="it-refuses-them"),
        pytest.param(
            "1.16.6", {"recursors": RECURSORS}, REMOVE_RECURSORS, id="an-older-one-is-back"
        ),
    ],
)
def test_consul_asks_others_only_where_it_refuses_no_reverse_names(
    version: str, changes: dict[str, Any], plan: list[str]
) -> None:
    state = replace(ANSWERS_NAMES, agent=replace(AGENT, version=version), **changes)
    done = [f"done Consul {version} at {ADDRESS}"]
    assert plan_lines(consul.diff(SPEC, state)) == (done if plan == ["done"] else plan)


def test_a_foreign_consul_blocks_and_nothing_is_changed() -> None:
    machine = machine_with("{}", {})
    cycle(machine)
    fresh = World().machine(SPEC, ADDRESS)
    before = dict(fresh.files.texts), dict(fresh.systemd.units)
    fresh.host = replace(fresh.host, consul=machine.consul)
    last = run_cycle(SPEC, fresh.host, (replace(consul.STEP, requires=()),), lambda _: None)
    assert last.is_blocked
    assert (dict(fresh.files.texts), dict(fresh.systemd.units)) == before


def test_a_formed_cluster_keeps_what_it_began_with_and_is_not_restarted_for_it() -> None:
    five = make_spec(servers=5)
    old = json.loads(render(make_spec(servers=3), ADDRESS, NAME))
    older = {name: value for name, value in old.items() if name != "autopilot"}
    for began in (old, older):
        text = json.dumps(began, indent=2) + "\n"
        state = replace(RIGHT, config=text, has_joined_swarm=True)
        assert consul_config.render_for_node(five, state) == text
        # Or by a version that did not write it down.
        unformed = replace(state, has_joined_swarm=False)
        assert consul_config.render_for_node(five, unformed) == render(five, ADDRESS, NAME)
        assert consul_config.render_for_node(make_spec(servers=3), unformed) == text
        assert consul_config.render_for_node(make_spec("worker"), state) == render(
            make_spec("worker"), ADDRESS, NAME
        )
    other = replace(RIGHT, config=json.dumps({**older, "domain": "old"}), has_joined_swarm=True)
    assert json.loads(consul_config.render_for_node(five, other)) == older, (
        "all else is as the spec says"
    )
    damaged = replace(RIGHT, config="{", has_joined_swarm=True)
    assert consul_config.render_for_node(five, damaged) == render(five, ADDRESS, NAME)


def test_a_program_that_does_not_answer_has_refused_nothing() -> None:
    machine = machine_with("{}", {})
    assert cycle(machine).is_ready
    machine.files.texts[paths.CONSUL_CONFIG] = "{}"
    machine.is_slow = True
    last = cycle(machine)
    assert [result.state for result in last.results if result.name == "consul"] == ["failing"]
    machine.is_slow = False
    assert cycle(machine).is_ready


@pytest.mark.parametrize(
    ("text", "is_removed"),
    [
        (json.dumps({"last_seen_unix": NOW - 3600}), False),
        (json.dumps({"last_seen_unix": NOW - 8 * 86400}), True),
        ("", True),
    ],
    ids=["rebooted", "off-for-a-week", "a-power-cut-left-it-empty"],
)
def test_a_server_that_was_off_for_long_starts(text: str, is_removed: bool) -> None:
    """As Consul has it: agent/consul/server_metadata.go."""
    machine = World().machine(make_spec(servers=1), "10.10.0.11")
    machine.files.write(SERVER_METADATA, text, 0o600)
    run_cycle(machine.spec, machine.host, STEPS, lambda _: None)
    assert machine.files.exists(SERVER_METADATA) != is_removed
