"""Files of nodeagent that users other than root can change."""

from __future__ import annotations

import pytest

from nodeagent.core import paths
from nodeagent.diagnose import agent
from nodeagent.diagnose.collect import Context
from nodeagent.machine.probes.protocol import Stat
from tests.unit.diagnose.probes import FakeProbes
from tests.unit.diagnose.read_source import read


@pytest.mark.parametrize("path", [str(paths.CONSUL_BINARY), str(paths.CONSUL_ARCHIVE)])
def test_consuls_program_or_archive_is_reported_if_others_can_change_it(path: str) -> None:
    probes = FakeProbes(stats={path: Stat(0o777, 0, 1, 0.0)})
    assert list(agent.WRITABLE_BY_OTHERS.read(Context(probes))) == [path]


def test_files_that_others_than_root_can_change_are_listed() -> None:
    probes = FakeProbes(
        stats={
            "/etc/hosts": Stat(0o666, 0, 9, 0.0),
            str(paths.DAEMON_JSON): Stat(0o644, 65534, 9, 0.0),
            str(paths.SPEC): Stat(0o600, 0, 9, 0.0),
            f"{paths.CONSUL}/data": Stat(0o777, 100, 9, 0.0, is_directory=True),
        }
    )
    assert read("changeable", probes) == {
        "/etc/hosts": [0o666, 0],
        str(paths.DAEMON_JSON): [0o644, 65534],
    }
