"""One server gets a release by hand, and the other nodes follow it."""

from __future__ import annotations

import json

from nodeagent.core import paths
from nodeagent.machine.release.release_file import release_identity
from tests.lab.clusters import cluster
from tests.lab.rig import releases
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine
from tools.release_page import INSTALL_LINE

MAX_ROLLOUT_S = 500  # for all nodes to have been updated


def install_by_the_line(lab: Lab, node: Machine) -> str:
    """Install the upcoming release as its notes say, without sudo, and return its version."""
    program = releases.upcoming(lab)
    version = release_identity(program).version
    lab.serve(program)
    lab.serve(program.with_name("install.sh"))
    said = node.sh(f"release={lab.url}; {INSTALL_LINE.replace('sudo ', '')}", timeout_s=300)
    assert said.startswith(f"nodeagent {version} is in /usr/local/bin, and this node has it")
    assert node.sh(f"readlink {paths.COMMAND}") == str(paths.LAUNCHER)
    assert node.sh("find /usr/local/bin -name '.*'") == ""
    node.sh(said.rpartition(": ")[2], timeout_s=300)

    def is_announced() -> bool:
        return version in cluster.consul_kv(node, "worker/updates")

    wait_until(is_announced, 90, "the servers to tell all nodes of the release")
    return version


def wait_one_build(by_hand: Machine, nodes: list[Machine]) -> None:
    """Return when all agents are of that server's build, and the cluster lists them so."""
    build = by_hand.sh("nodeagent --version").rstrip(")").partition("(build ")[2]
    assert len(build) == 8

    def do_all_run_it() -> bool | Waiting:
        builds = [cluster.status(machine).get("agent_build") for machine in nodes]
        return set(builds) == {build} or Waiting(builds)

    def are_all_listed_with_it() -> bool | Waiting:
        listed = json.loads(nodes[0].sh("nodeagent status --cluster --json", check=False))["nodes"]
        return {node["build"] for node in listed} == {build} or Waiting(listed)

    wait_until(do_all_run_it, MAX_ROLLOUT_S, "all nodes to have the new release")
    cluster.wait_ready(nodes)
    wait_until(are_all_listed_with_it, 90, "all nodes to name the build")
