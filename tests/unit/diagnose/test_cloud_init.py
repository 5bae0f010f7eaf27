"""The facts about cloud-init."""

from __future__ import annotations

import json

from nodeagent.core import paths
from tests.unit.diagnose.probes import FakeProbes
from tests.unit.diagnose.read_source import read


def test_cloud_init_is_disabled_unless_its_generator_enabled_it() -> None:
    """Without a provider it says so nowhere else."""
    assert read("cloud-init", FakeProbes())["is_disabled"]
    enabled = FakeProbes(files={str(paths.CLOUD_INIT_ENABLED): ""})
    assert not read("cloud-init", enabled)["is_disabled"]


def test_cloud_init_that_refuses_user_data_is_not_quoted() -> None:
    warning = "Unhandled non-multipart (text/x-not-multipart) userdata: 'b'password: hunter2'...'"
    error = "('scripts_user', RuntimeError('1 failures'))"
    status = {
        "stage": None,
        "init": {"errors": [], "recoverable_errors": {"WARNING": [warning]}},
        "modules-final": {"errors": [error]},
    }
    files = {"/run/cloud-init/status.json": json.dumps({"v1": status})}
    cloud_init = read("cloud-init", FakeProbes(files=files))
    assert cloud_init["is_userdata_refused"] is True
    assert cloud_init["errors"] == [f"modules-final: {error}"]
    assert "hunter2" not in json.dumps(cloud_init)
