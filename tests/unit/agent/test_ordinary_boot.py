"""Only a boot at which nothing has changed skips the check for a cloned disk."""

from __future__ import annotations

import itertools
from dataclasses import replace

import pytest

from nodeagent.agent import boot as boot_step
from nodeagent.agent.ordinary_boot import is_as_recorded
from nodeagent.agent.steps.identity import IdentityRecord
from nodeagent.core import paths
from tests.unit.fakes import Machine

RECORD = IdentityRecord("demo", "abc", address="10.10.0.11", instance="316", product="uuid")


def boot(machine: Machine, record: str) -> bool:
    """Give the machine the ids of RECORD and this identity.json; return whether they agree."""
    machine.files.texts |= {
        paths.IDENTITY: record,
        paths.MACHINE_ID: "abc\n",
        paths.INSTANCE_ID: "316\n",
        paths.PRODUCT_UUID: "uuid\n",
    }
    return is_as_recorded(machine.files, machine.host.network)


@pytest.mark.parametrize(
    ("record", "is_unchanged"),
    [
        pytest.param(RECORD.dump(), True, id="an ordinary boot"),
        pytest.param(replace(RECORD, instance="", product="").dump(), True, id="no provider"),
        pytest.param(replace(RECORD, address="10.10.0.1").dump(), False, id="a new address"),
        pytest.param('{"machine_id": "abc"}', False, id="an old record"),
        pytest.param("[]", False, id="no record"),
        pytest.param("", False, id="an empty file"),
    ],
)
def test_a_boot_is_ordinary_only_if_the_machine_is_as_recorded(
    machine: Machine, record: str, is_unchanged: bool
) -> None:
    assert boot(machine, record) == is_unchanged


def test_no_copy_passes_for_an_ordinary_boot(machine: Machine) -> None:
    ids = itertools.product(("abc", "other", ""), ("316", "other", ""), ("uuid", "other", ""))
    for machine_id, instance, product in ids:
        record = replace(RECORD, machine_id=machine_id, instance=instance, product=product)
        if boot(machine, record.dump()):
            state = boot_step.observe(machine.spec, machine.host)
            assert state.machine.copied_from(machine.spec) is None, record
