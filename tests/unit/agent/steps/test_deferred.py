"""What needs a new machine's packages waits for them."""

from collections.abc import Callable
from pathlib import Path

import pytest

from nodeagent.agent.converge.plan import Step, done
from nodeagent.agent.steps.deferred import after_packages
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from tests.unit.expect import plan_lines
from tests.unit.fakes import World, make_spec

PENDING, BOOTING = paths.PACKAGES_PENDING, paths.CLOUD_INIT_ENABLED
WAITS = "wait apt to install this machine's packages"
BLOCKS = "block apt has not finished installing this machine's packages"


@pytest.mark.parametrize(
    ("files", "is_held", "plan"),
    [
        pytest.param((), False, "done observed", id="nothing-is-pending"),
        pytest.param((PENDING,), True, WAITS, id="apt-is-at-work"),
        pytest.param((PENDING, BOOTING), False, WAITS, id="after-a-power-cut"),
        pytest.param((PENDING, BOOTING, paths.CLOUD_INIT_RESULT), False, BLOCKS, id="apt-failed"),
        pytest.param((PENDING,), False, BLOCKS, id="ssh-was-cut-off"),
    ],
)
def test_a_step_waits_while_packages_are_installed(
    files: tuple[Path, ...], is_held: bool, plan: str
) -> None:
    machine = World().machine(make_spec(), "10.10.0.11")
    machine.files.texts.update(dict.fromkeys(files, ""))
    if is_held:
        machine.files.held.add(PENDING)
    step = after_packages(Step("engine", (), lambda *_: "observed", lambda _, state: done(state)))
    line, *_fix = plan_lines(step.diff(machine.spec, step.observe(machine.spec, machine.host)))
    assert line.startswith(plan)


def half_there(*_: object) -> str:
    raise HostError("run", "dockerd", "no such file")


@pytest.mark.parametrize(
    ("observe", "is_held", "plan"),
    [
        pytest.param(
            lambda *_: "observed", False, "done observed", id="apt-failed-on-a-working-node"
        ),
        pytest.param(half_there, False, BLOCKS, id="apt-failed-half-way"),
        pytest.param(half_there, True, WAITS, id="apt-is-at-work"),
    ],
)
def test_a_step_that_waits_for_packages_is_undone_or_says_why_not(
    observe: Callable[..., str], is_held: bool, plan: str
) -> None:
    machine = World().machine(make_spec(), "10.10.0.11")
    machine.files.texts[PENDING] = ""
    if is_held:
        machine.files.held.add(PENDING)
    inner = Step("engine", (), observe, lambda *_: done(""), undo=lambda _, state: done(state))
    step = after_packages(inner)
    line, *_fix = plan_lines(step.undo(machine.spec, step.observe(machine.spec, machine.host)))
    assert line.startswith(plan)


def test_the_wait_names_the_error_after_which_apt_tries_again() -> None:
    machine = World().machine(make_spec(), "10.10.0.11")
    machine.files.texts[PENDING] = "W: old lists\nE: Failed to fetch\nE: Some files are missing\n"
    machine.files.held.add(PENDING)
    step = after_packages(Step("engine", (), half_there, lambda _, state: done(state)))
    plan = step.diff(machine.spec, step.observe(machine.spec, machine.host))
    assert plan_lines(plan) == [f"{WAITS}, which is retrying after: E: Failed to fetch"]


def test_the_block_names_the_error_with_which_apt_has_failed() -> None:
    machine = World().machine(make_spec(), "10.10.0.11")
    machine.files.texts[PENDING] = "Failed: Docker's apt repository cannot be used\n"
    step = after_packages(Step("engine", (), half_there, lambda _, state: done(state)))
    plan = step.diff(machine.spec, step.observe(machine.spec, machine.host))
    assert plan.blocked.endswith("packages: Docker's apt repository cannot be used")
