"""pipx installs nodeagent outside the checkout, and that installation follows the README.

The laptop has no `docker` until a deployment needs it, and over SSH it has one machine. The git URL
installs the last commit.
"""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from nodeagent import __version__
from nodeagent.core import paths
from tests.journeys.readme.conftest import (
    README,
    TIMEOUT_S,
    booted,
    create_cluster,
    new_machines,
)
from tests.lab.clusters import cluster
from tests.lab.observers.diagnosis import wait_healthy
from tests.lab.rig import pages, releases
from tests.lab.rig.host import prepare, run
from tests.lab.rig.lab import Machine
from tests.lab.rig.pages import Command, File
from tests.lab.standins import docker_client, laptop_docker, repositories
from tests.lab.standins.account import make_laptop
from tests.lab.standins.laptop import Laptop
from tests.lab.standins.reader import Reader
from tests.lab.standins.terminal import type_in_terminal

PATH = "/usr/local/bin:/usr/sbin:/usr/bin"
#: What the README shows for four machines, and what is printed for one.
ONE_MACHINE = {"worker1: ready": "server1: ready", "All 4 nodes are ready.": "The node is ready."}


def for_one_machine(step: Command | File) -> Command | File:
    if isinstance(step, Command):
        return replace(step, shown=tuple(ONE_MACHINE.get(line, line) for line in step.shown))
    if step.name == "machines.txt":
        return replace(step, text="".join(step.text.splitlines(keepends=True)[:2]))
    return step


@pytest.fixture(scope="module", params=["wheel", "git"])
def program(request, tmp_path_factory) -> Path:
    """The lab reaches no package index, so pipx and the first build run outside its network."""
    prepare(packages={"pipx": "/usr/bin/pipx"})
    (wheel,) = cluster.release().parent.glob("nodeagent-*.whl")
    url = f"git+file://localhost{cluster.PROJECT}"  # pipx refuses a URL without a host
    package = {"wheel": str(wheel), "git": url}[request.param]
    top = tmp_path_factory.mktemp("pipx")
    environment = {**os.environ, "PYTHONPATH": "", "XDG_CACHE_HOME": f"{top}/cache"}
    environment |= {"PIPX_HOME": f"{top}/pipx", "PIPX_BIN_DIR": f"{top}/bin"}
    run("/usr/bin/pipx", "install", package, cwd=top, env=environment, timeout_s=900)
    python = top / "pipx/venvs/nodeagent/bin/python"
    run(python, "-I", "-c", releases.PRINT_BUILT_FILE, env=environment, timeout_s=900)
    return top / "bin/nodeagent"


def install(laptop: Laptop, program: Path) -> None:
    (laptop.home / "bin/nodeagent").symlink_to(program)
    cache = str(program.parents[1] / "cache")
    laptop.environment = {**laptop.environment, "PYTHONPATH": "", "XDG_CACHE_HOME": cache}


def look_at(laptop: Laptop, command: Command, machine: Machine | None = None) -> int:
    """Type it in a terminal of 80 columns, compare it with the README, and return its exit code."""
    text = command.text.removeprefix("sudo ")
    if machine:
        text = f"nsenter --target {machine.leader} --all env -i TERM=$TERM PATH={PATH} {text}"
    screen = type_in_terminal(laptop, text)
    output = "\n".join(screen.lines)
    print(f"$ {command.text}\n{output}")
    assert (screen.broken_lines, command.missing(output)) == ([], [])
    return screen.exit_code


def test_it_makes_the_readmes_user_data_and_a_broken_node_is_diagnosed(lab, tmp_path, program):
    file, generate, status, _packer = pages.steps(f"{pages.README}#create-a-cluster-from-user-data")
    [diagnose] = pages.steps(f"{pages.README}#diagnose-a-broken-node")
    make_laptop(tmp_path)
    laptop = Laptop(lab, tmp_path)
    install(laptop, program)
    own = cluster.cluster_file(lab)
    settings = yaml.safe_load(file.text.replace("example.com", "lab.test"))
    settings |= {"agent": {"url": own["agent"]["url"]}, "consul": own["consul"]}
    (tmp_path / file.name).write_text(yaml.safe_dump(settings))
    assert look_at(laptop, generate) == 0

    machines = []
    for name, address in (cluster.SERVERS | cluster.WORKERS).items():
        user_data = (tmp_path / f"{name[:-1]}.yaml").read_text()
        machines.append(lab.machine(name, address=address, user_data=user_data))
        repositories.use_only(machines[-1], repositories.nftables_source(lab))
    lab.dns(a={settings["join"][0]: list(cluster.SERVERS.values())})
    with cluster.ready(machines):
        server, *_, worker = machines
        server.sh("nodeagent status --cluster --wait", timeout_s=TIMEOUT_S)
        wait_healthy(worker, TIMEOUT_S)
        assert look_at(laptop, status, server) == 0
        worker.sh(f"sed -i '2s/,$//' {paths.DAEMON_JSON}; systemctl restart docker || :")
        assert look_at(laptop, diagnose, worker) == 3
    lab.dns()


def test_it_runs_the_readmes_steps_over_ssh(lab, tmp_path, program):
    installation, *steps = README
    assert installation.text == "pipx install ."

    with new_machines(lab, ["server1"]) as nodes:
        laptop = booted(lab, nodes, tmp_path)
        docker_client.hide(tmp_path / "bin")
        install(laptop, program)
        reader = Reader(laptop, map(for_one_machine, steps), TIMEOUT_S)
        create_cluster(reader, nodes)
        assert releases.version_on(nodes[0]) == __version__
        said = laptop.type("nodeagent deploy")
        assert ("Traceback" in said, said.endswith("exit 0")) == (False, False)
        with laptop_docker.running(laptop):
            reader.follow(before="nodeagent push")
        (tmp_path / "bin/docker").unlink()
        docker_client.hide(tmp_path / "bin")
        reader.follow(before="nodeagent uninstall")
        for command in ("ps", "logs hello", "status demo"):
            look_at(laptop, Command(f"nodeagent {command}"))
        reader.follow()
        assert not nodes[0].sh("command -v nodeagent", check=False)
