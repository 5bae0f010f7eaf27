"""pipx installs nodeagent outside the checkout, and that installation follows the README.

The laptop has no `docker` until a deployment needs it, and its reader has one machine. The git URL
installs the last commit.
"""

from __future__ import annotations

import os
from dataclasses import replace

import pytest

from nodeagent import __version__
from tests.journeys.readme.conftest import (
    README,
    TIMEOUT_S,
    booted,
    create_cluster,
    new_machines,
)
from tests.lab.clusters import cluster
from tests.lab.rig import releases
from tests.lab.rig.host import prepare, run
from tests.lab.rig.pages import Command, File
from tests.lab.standins import docker_client, laptop_docker
from tests.lab.standins.reader import Reader

#: What the README shows for four machines, and what is printed for one.
ONE_MACHINE = {"worker1: ready": "server1: ready", "All 4 nodes are ready.": "The node is ready."}


def for_one_machine(step: Command | File) -> Command | File:
    if isinstance(step, Command):
        return replace(step, shown=tuple(ONE_MACHINE.get(line, line) for line in step.shown))
    if step.name == "machines.txt":
        return replace(step, text="".join(step.text.splitlines(keepends=True)[:2]))
    return step


@pytest.mark.parametrize("source", ["wheel", "git"])
def test_an_installation_by_pipx_runs_the_quick_start(lab, tmp_path, source):
    prepare(packages={"pipx": "/usr/bin/pipx"})
    (wheel,) = cluster.release().parent.glob("nodeagent-*.whl")
    url = f"git+file://localhost{cluster.PROJECT}"  # pipx refuses a URL without a host
    package = {"wheel": str(wheel), "git": url}[source]
    installation, *steps = README
    assert installation.text == "pipx install ."

    with new_machines(lab, ["server1"]) as nodes:
        laptop = booted(lab, nodes, tmp_path)
        docker_client.hide(tmp_path / "bin")
        laptop.environment = {**laptop.environment, "PYTHONPATH": ""}

        # The lab reaches no package index, so pipx and the first build run outside its network.
        environment = {**os.environ, **laptop.environment}
        environment |= {"PIPX_HOME": f"{tmp_path}/pipx", "PIPX_BIN_DIR": f"{tmp_path}/bin"}
        run("/usr/bin/pipx", "install", package, cwd=tmp_path, env=environment, timeout_s=900)
        python = tmp_path / "pipx/venvs/nodeagent/bin/python"
        run(python, "-I", "-c", releases.PRINT_BUILT_FILE, env=environment, timeout_s=900)
        assert laptop.must("readlink -f $(command -v nodeagent)").startswith(str(python.parent))

        reader = Reader(laptop, map(for_one_machine, steps), TIMEOUT_S)
        create_cluster(reader, nodes)
        assert releases.version_on(nodes[0]) == __version__
        said = laptop.type("nodeagent deploy")
        assert ("Traceback" in said, said.endswith("exit 0")) == (False, False)
        with laptop_docker.running(laptop):
            reader.follow(before="nodeagent push")
        (tmp_path / "bin/docker").unlink()
        docker_client.hide(tmp_path / "bin")
        reader.follow()
        assert not nodes[0].sh("command -v nodeagent", check=False)
