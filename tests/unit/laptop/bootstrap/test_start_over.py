"""A cluster that has never been ready starts over after an edit, and no other cluster does."""

from __future__ import annotations

import re
from collections.abc import Callable
from unittest.mock import Mock

import pytest

from nodeagent.core.errors import HostError, RefusedError
from nodeagent.laptop.bootstrap import start_over
from nodeagent.spec.keys import TESTED_CONSUL_TAG
from tests.lab.rig import pages
from tests.unit.laptop.remotes import LIST, OWNERS_FILE, Rig, rig, spec_of

SERVER, WORKER = "203.0.113.1", "203.0.113.2"


def failed() -> tuple[Rig, str]:
    """A cluster whose Consul fails again and again, and what was said of it."""
    lab = rig()
    for remote in lab.shell.remotes.values():
        remote.waits_for = ["failing at consul: it fails", "waiting at consul"] * 1000
    with pytest.raises(HostError) as caught:
        lab.run()
    assert len(lab.shell.remotes[SERVER].waits_for) > 1800, "it is asked twice a second"
    lab.shell.commands.clear()
    return lab, str(caught.value)


def write_line(lab: Rig, line: str) -> None:
    lab.write(re.sub("  image: .*", line, lab.files.read(OWNERS_FILE) or ""))


def resets(lab: Rig) -> list[str]:
    return sorted(each for each, name in lab.shell.commands if name == "reset_keeping_downloads")


def test_the_printed_line_is_written_and_all_machines_start_over_with_it() -> None:
    lab, error = failed()
    mirror, tested = re.findall("  image: .*", error)
    assert mirror == "  image: MIRROR/hashicorp/consul:2.1.1"
    write_line(lab, tested)
    lab.run(is_plan=True)
    assert not resets(lab)
    lab.run()
    assert resets(lab) == [SERVER, WORKER]
    for remote in lab.shell.remotes.values():
        assert spec_of(remote)["consul"] == {"image": f"hashicorp/consul:{TESTED_CONSUL_TAG}"}


def test_the_version_that_is_advised_has_been_tested() -> None:
    assert f"store | {TESTED_CONSUL_TAG}." in (pages.DOCS / "tested-versions.md").read_text()


def test_other_cluster_addresses_start_over_too() -> None:
    lab, _ = failed()
    for number, remote in enumerate(lab.shell.remotes.values(), start=1):
        addresses = (f"203.0.113.{number}/24", f"10.0.0.{number}/16", f"10.8.0.{number}/24")
        remote.about["interfaces"] = list(zip(("eth0", "eth1", "wg0"), addresses, strict=True))
    lab.run(LIST.replace("10.0.0.", "10.8.0."))
    assert spec_of(lab.shell.remotes[WORKER])["join"] == ["10.8.0.1"]


def test_without_an_edit_it_goes_on() -> None:
    lab, _ = failed()
    for remote in lab.shell.remotes.values():
        remote.waits_for.clear()
    lab.run()
    assert not resets(lab)


@pytest.mark.parametrize(
    "reason",
    [
        pytest.param(
            lambda lab: lab.shell.remotes[WORKER].about.update(is_unused=False), id="data"
        ),
        pytest.param(
            lambda lab: lab.shell.remotes[WORKER].about.update(docker={"is_in_swarm": True}),
            id="a-swarm",
        ),
        pytest.param(
            lambda lab: lab.shell.remotes[SERVER].edit_spec(restore={"sha256": "ab" * 32}),
            id="a-restore",
        ),
        pytest.param(lambda lab: setattr(lab, "text", LIST.splitlines()[0]), id="one-is-not-asked"),
        pytest.param(lambda lab: setattr(lab, "may_create", False), id="add"),
    ],
)
def test_nothing_starts_over_that_may_have_something_to_lose(reason: Callable[[Rig], None]) -> None:
    lab, _ = failed()
    write_line(lab, "  image: hashicorp/consul:1.20")
    reason(lab)
    with pytest.raises(RefusedError, match="first run `nodeagent push demo`"):
        lab.run()
    assert not resets(lab)


def test_a_swarm_that_forms_before_the_agents_stop_stays(monkeypatch: pytest.MonkeyPatch) -> None:
    lab, _ = failed()
    write_line(lab, "  image: hashicorp/consul:1.20")
    told: list[str] = []

    def joining(_machine, command):
        told.append(command)
        lab.shell.remotes[SERVER].about["is_unused"] = False

    monkeypatch.setattr(lab.shell, "control_agent", joining)
    with pytest.raises(RefusedError, match="first run `nodeagent push demo`"):
        lab.run()
    assert (told, resets(lab)) == (["stop", "stop", "start", "start"], [])


def test_machines_that_do_not_reach_each_other_are_not_reset() -> None:
    lab, _ = failed()
    write_line(lab, "  image: hashicorp/consul:1.20")
    lab.shell.remotes[SERVER].closed_ports = {"tcp/2377"}
    with pytest.raises(RefusedError, match="worker1 does not reach server1"):
        lab.run()
    assert not resets(lab)


def test_the_agents_start_again_if_the_last_inspection_fails() -> None:
    told: list[str] = []
    inspector = Mock()
    inspector.shell.node().call = lambda _function, command: told.append(command)
    inspector.inspect_all.side_effect = HostError("log in to", "worker1", "timeout")
    with pytest.raises(HostError):
        start_over.reset_nodes(inspector, [Mock()])
    assert told == ["stop", "start"]


def test_a_rehearsal_does_not_start_over() -> None:
    lab, _ = failed()
    lab.write(f"{lab.files.read(OWNERS_FILE)}rehearsal: true\n")
    write_line(lab, "  image: hashicorp/consul:1.20")
    for remote in lab.shell.remotes.values():
        remote.edit_spec(rehearsal=True)
    with pytest.raises(RefusedError, match="first run `nodeagent push demo`"):
        lab.run()
    assert not resets(lab)
