"""Consul's binary on a machine so slow that its test times out."""

from __future__ import annotations

import pytest

from nodeagent.agent.steps.consul_binary import ExtractConsulBinary
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from tests.unit.fakes import Machine

FIRST = ExtractConsulBinary(paths.IMAGES / "aa", "consul:1")
SECOND = ExtractConsulBinary(paths.IMAGES / "bb", "consul:1")


@pytest.mark.parametrize(
    ("retry", "installed"),
    [
        pytest.param(FIRST, "unpacked before", id="the same archive is not unpacked again"),
        pytest.param(SECOND, "unpacked now", id="another archive is"),
    ],
)
def test_the_installed_consul_binary_stays_after_a_timeout(
    machine: Machine, retry: ExtractConsulBinary, installed: str
) -> None:
    machine.files.texts[FIRST.archive] = "unpacked before"
    machine.is_slow = True
    with pytest.raises(HostError):
        FIRST.apply(machine.host)
    machine.is_slow = False
    machine.files.texts[retry.archive] = "unpacked now"
    retry.apply(machine.host)
    assert machine.files.texts[paths.CONSUL_BINARY] == installed
