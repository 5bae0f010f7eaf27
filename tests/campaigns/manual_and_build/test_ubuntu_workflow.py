"""The workflow for GitHub's Ubuntu runners is valid, and its script passes on Debian.

The lab reaches neither PyPI nor Docker Hub. So its run differs from GitHub's in three ways:
`--program` replaces pipx and the build, `--settings` selects the lab's Consul, and the machine
already has a stand-in for the base image. The Engine is Debian's.
"""

from __future__ import annotations

import json
import os
import re
import shutil
from collections.abc import Iterator

import pytest
import yaml

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.rig import conda, images
from tests.lab.rig.host import run
from tests.lab.rig.lab import Lab, Machine
from tests.lab.standins import laptop_docker, repositories

WORKFLOW = cluster.PROJECT / ".github/workflows/ubuntu.yml"
SCRIPT = "tools/smoke_test.sh"
TIMEOUT_S = 900
# What users of Ubuntu 22.04's runners report finding there.
DAEMON_JSON = {"exec-opts": ["native.cgroupdriver=cgroupfs"], "cgroup-parent": "/actions_job"}
# https://github.com/actions/runner-images makes /opt and /usr/local/bin writable for everybody.
# The home directory is the worst case for sshd.
LIKE_A_RUNNER = """
useradd --create-home --groups docker runner
chmod 777 /opt /usr/local/bin /home/runner
echo 'runner ALL=(ALL) NOPASSWD:ALL' >/etc/sudoers.d/runner
systemctl unmask ssh
"""


@pytest.fixture
def runner(lab: Lab) -> Iterator[Machine]:
    """A machine whose Docker is running, and whose sshd is not. `ingress` needs its own kernel."""
    machine = lab.machine("fv-az123-456", address="10.10.0.61", own_kernel=True)
    try:
        repositories.install(machine, ("sudo",))
        repositories.use_only(machine, repositories.nftables_source(lab))
        machine.write(str(paths.DAEMON_JSON), json.dumps(DAEMON_JSON))
        machine.write(f"/srv/checkout/{SCRIPT}", (cluster.PROJECT / SCRIPT).read_text(), 0o755)
        shutil.copy(cluster.PROJECT / "README.md", machine.root / "srv/checkout")
        machine.boot()
        assert machine.wait_booted(TIMEOUT_S) == "running"
        machine.sh(LIKE_A_RUNNER)
        yield machine
    finally:
        machine.destroy()


def test_actionlint_and_shellcheck_accept_the_workflow_and_its_script() -> None:
    actionlint = conda.actionlint()
    path = f"{actionlint.parent}:{os.environ['PATH']}"
    for program, file in ((actionlint, WORKFLOW), (actionlint.with_name("shellcheck"), SCRIPT)):
        checked = run(program, file, env={"PATH": path}, cwd=cluster.PROJECT, check=False)
        assert checked.returncode == 0, checked.stdout + checked.stderr


def test_the_workflows_command_passes_on_debian(lab: Lab, runner: Machine) -> None:
    steps = yaml.safe_load(WORKFLOW.read_text())["jobs"]["one-node"]["steps"]
    [command] = [step["run"] for step in steps if "run" in step]
    runner.write(
        "/srv/cluster.yaml", yaml.safe_dump({"consul": cluster.cluster_file(lab)["consul"]})
    )
    runner.sh(f"curl -sSf -o /srv/nodeagent.pyz {lab.serve(cluster.release())}")
    plugins = "/usr/local/lib/docker/cli-plugins"
    runner.sh(
        f"""curl -sSf {lab.serve(images.box_archive())} | docker load
        docker tag {images.BOX_IMAGE} {laptop_docker.BASE_IMAGE}
        mkdir -p {plugins}
        curl -sSf -o {plugins}/docker-buildx {lab.serve(conda.buildx())}
        curl -sSf -o {plugins}/docker-compose {lab.serve(conda.compose())}
        chmod +x {plugins}/*""",
        timeout_s=TIMEOUT_S,
    )

    command += " --program /srv/nodeagent.pyz --settings /srv/cluster.yaml"
    as_runner = ("runuser", "--login", "runner", "--command", f"cd /srv/checkout && {command} 2>&1")
    result = runner.run(*as_runner, check=False, timeout_s=TIMEOUT_S)
    print(result.stdout)
    assert result.returncode == 0
    assert runner.sh(f"curl -sSf http://{runner.address}") == "Hello, world"
    assert DAEMON_JSON.items() <= json.loads(runner.read(str(paths.DAEMON_JSON))).items()

    # A step that fails ends the script, which then prints what a bug report needs.
    runner.write("/srv/cluster.yaml", "no_such_key: 1\n")
    result = runner.run(*as_runner, check=False, timeout_s=TIMEOUT_S)
    print(result.stdout)
    assert result.returncode != 0
    assert "no_such_key" in result.stdout
    assert "+ nodeagent deploy" not in result.stdout
    assert re.search(r"\d+ checks", result.stdout), "the report of `diagnose`"
