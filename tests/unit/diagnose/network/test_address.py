"""`diagnose` sees the node that the agent sees, when keepalived has added an address to it."""

from __future__ import annotations

from pathlib import Path

import pytest

from nodeagent.agent.step_states import observe_step_states
from nodeagent.cli import main
from nodeagent.core import paths
from nodeagent.core.errors import Exit
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.network.address import INTERFACES
from nodeagent.machine.model import Interface, JsonObject
from tests.unit.diagnose.probes import FakeProbes
from tests.unit.fakes import Machine


def test_steps_and_facts_keep_the_address_with_which_the_node_joined(
    machine: Machine, spec: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(paths, "SPEC", spec)
    assert main(["apply", "--spec", str(spec)]) == Exit.OK
    machine.network.extra_interfaces = (Interface("eth1", "10.10.0.100/16"),)

    steps: list[JsonObject] = []
    observe_step_states(steps.append)
    assert {step["state"] for step in steps} == {"done"}, steps

    probes = FakeProbes(
        files={str(path): text for path, text in machine.files.texts.items()},
        network_interfaces={"eth1": {"addresses": ["10.10.0.100/16", "10.10.0.11/16"]}},
    )
    interfaces = INTERFACES.read(Context(probes))
    assert (interfaces["address"], interfaces["problem"]) == ("10.10.0.11", "")
