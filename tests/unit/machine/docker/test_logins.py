"""Logins that the real Docker SDK cannot read."""

from __future__ import annotations

import os
import subprocess
import sys

READ = """
from nodeagent.machine.docker.logins import read_logins
assert read_logins(["example.org"], print) == {}
"""


def test_a_missing_credential_helper_gives_one_warning(tmp_path):
    (tmp_path / "config.json").write_text('{"credsStore": "absent"}')
    environment = {**os.environ, "DOCKER_CONFIG": str(tmp_path), "DOCKER_AUTH_CONFIG": ""}
    command = [sys.executable, "-c", READ]
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
    assert (result.stdout + result.stderr).splitlines() == [
        "Warning: your login for example.org cannot be read: "
        "docker-credential-absent not installed or not available in PATH"
    ]
