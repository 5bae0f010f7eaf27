"""Swarms that were made by hand are taken over while they run, and given back."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from nodeagent.core import paths
from nodeagent.laptop import user_data
from tests.lab.clusters import cluster
from tests.lab.clusters.handmade_swarm import (
    WATCHER,
    Handmade,
    assert_healthy,
    assert_without_nodeagent,
    command,
    handmade,
    handmade_pair,
    name_consul,
    swarm_of,
    wait_swarm,
)
from tests.lab.observers import traffic
from tests.lab.rig import images, pages, releases
from tests.lab.rig.lab import Lab
from tests.lab.scenarios import backups, volumes

MANAGERS = {"alder": "10.10.9.11", "birch": "10.10.9.12", "cedar": "10.10.9.13"}
WORKERS = {"daisy": "10.10.9.21", "elder": "10.10.9.22"}
REPLICAS = {"one": 1, "five": 5}


def test_a_single_manager_is_adopted_and_gets_its_files_back(lab: Lab, tmp_path: Path) -> None:
    with handmade(lab, tmp_path) as made:
        made.add("juniper", "10.10.9.51", ssh=False)
        made.wait_engines()
        machine = made["juniper"]
        file = cluster.cluster_file(lab, servers=1, join=[machine.address])
        for staged in user_data.parse_files(cluster.user_data(file, "server"))[:2]:
            machine.write(f"/root/{Path(staged.path).name}", staged.text, 0o600)
        machine.sh(f"curl -sSfo /root/nodeagent.pyz {file['agent']['url']}")
        adopt, options = pages.printed("create.md", "adopt --spec").splitlines()
        adopt = f"cd /root; {adopt.replace('nodeagent-….pyz', 'nodeagent.pyz')}"
        assert "is not in a Swarm" in machine.sh(f"{adopt} 2>&1", check=False, timeout_s=120)

        machine.sh(f"docker swarm init --advertise-addr={machine.address}; {WATCHER}", timeout_s=60)
        traffic.wait_running(machine, {"watcher": 1})
        swarm, containers, files = swarm_of(machine), made.containers(), made.files()
        machine.sh(adopt, timeout_s=120)
        cluster.wait_ready([machine])
        assert_healthy(machine)
        assert (made.containers(), made.files(), swarm_of(machine)) == (containers, files, swarm)
        machine.sh(options, timeout_s=300)
        assert made.files() != files
        assert_healthy(machine)
        machine.sh("nodeagent adopt --as-found", timeout_s=300)
        assert made.files() == files
        traffic.wait_running(machine, {"watcher": 1})
        wait_swarm(machine, swarm)


#: Stands before ssh. Of each command that changes something or waits, it kills the caller once
#: before it and once after; of a call that waits, once as it is sent. The first installation on a
#: machine ends when its files are there.
KILLER = r"""#!/bin/bash
kill_at_calls() { # not at the reads of 0.1 s beside an installation
    while IFS= read -r request; do
        if [[ ${request:0:300} =~ \"(--role|--timeout)\",\ \"(server|worker|5\.0)\" ]]; then
            what=$(echo "$1 $BASH_REMATCH" | sed -E 's/ControlPath=\S+//' | md5sum | cut -c-9)
            grep -qaw adopt /proc/$PPID/cmdline || exit
            mkdir "$(dirname "$0")/../killed/$what" && kill -9 $PPID && exit
        fi
        printf '%s\n' "$request"
    done
}
case "$*" in *"tar -x"*|*"sha256sum --check"*) ;;
*"python3 -ISc"*) exec "$0.real" "$@" < <(exec 2>/dev/null; kill_at_calls "$*") ;;
*) exec "$0.real" "$@" ;; esac
grep -qaw adopt /proc/$PPID/cmdline || exit # another call has just killed the caller
what=$(echo "$*" | sed -E 's/ControlPath=\S+//; s/ .?[0-9]+.?$//' | md5sum | cut -c-9)
mark="$(dirname "$0")/../killed/$what"
mkdir "$mark-before" 2>/dev/null && kill -9 $PPID && exit
if [[ $* = *"tar -x"* ]] && mkdir "$mark-half" 2>/dev/null; then
    "$0.real" "${@/exec sh/exit; sh}"; kill -9 $PPID; exit
fi
"$0.real" "$@" || exit
if mkdir "$mark-after" 2>/dev/null; then kill -9 $PPID; fi
"""
NAT = """
for chain in PREROUTING OUTPUT; do
    iptables -t nat -I $chain -d 198.51.100.42 -j DNAT --to-destination 10.10.9.42
done
"""


def make_odd(made: Handmade) -> None:
    """Two managers, one of them with a Consul and at another address; an Engine 20.10; and a
    node that is gone.
    """
    made.add("fir", "10.10.9.41")
    made.add("gum", "10.10.9.42")
    made.add("hazel", "10.10.9.43", "bookworm")
    made.add("ivy", "10.10.9.44", ssh=False)
    made.wait_engines()
    first = made["fir"]
    first.sh(f"docker swarm init --advertise-addr={first.address}", timeout_s=60)
    # As behind a provider's NAT: the others reach it at an address that it does not have.
    made["gum"].sh(NAT)
    for name in ("fir", "hazel"):
        made[name].sh("ip route add 198.51.100.42 via 10.10.9.42")
    options = "--advertise-addr=198.51.100.42 --data-path-addr=10.10.9.42"
    made.join("gum", "fir", "manager", options)
    for name in ("hazel", "ivy"):
        made.join(name, "fir", "worker")
    made["ivy"].sh("docker swarm leave", timeout_s=60)
    made.machines.pop("ivy").destroy()
    made["gum"].sh(
        f"curl -sSf {made.lab.serve(images.consul_archive(), 'consul.tar')} | docker load\n"
        "docker run -d --restart=always --network=host --entrypoint=consul "
        f"{cluster.CONSUL_IMAGE} agent -dev -client=0.0.0.0 -bind=10.10.9.42",
        timeout_s=120,
    )
    first.sh(WATCHER)
    traffic.wait_running(first, {"watcher": 3})
    backups.deploy(first, "hazel")
    backups.wait_stack(made.machines.values(), "hazel")
    backups.wait_said(made["gum"], "curl -s 127.0.0.1:8500/v1/status/leader", "10.10.9.42:8300")
    backups.wait_said(first, "docker node ls", "ivy Down")
    lines = "fir 10.10.9.41\ngum 10.10.9.42\nhazel 10.10.9.43\n"
    (made.laptop.home / "machines.txt").write_text(lines, "utf-8")


def test_an_adoption_that_is_killed_at_any_point_leaves_containers_and_files_alone(
    lab: Lab, tmp_path: Path
) -> None:
    with handmade(lab, tmp_path) as made:
        make_odd(made)
        name_consul(made)
        first = made["fir"]
        swarm, containers, files = swarm_of(first), made.containers(), made.files()
        adopt = "nodeagent adopt demo machines.txt"
        said = " ".join(made.laptop.must(f"{adopt} --plan").split())
        for words in (
            "ivy: left out, because it is down",
            "Engine 20.10",
            "the cluster's are 1000 higher",
            "Two managers tolerate no failure",
            "gum stays at 198.51.100.42 in the Swarm",
        ):
            assert words in said

        ssh = tmp_path / "bin/ssh"
        ssh.rename(tmp_path / "bin/ssh.real")
        ssh.write_text(KILLER, "utf-8")
        ssh.chmod(0o755)
        (tmp_path / "killed").mkdir()
        while not cluster.status(first):  # given up with one server of two
            assert made.laptop.type(f"{adopt}; exit").endswith("exit 137")
        made.laptop.must(f"{adopt} --back")
        assert_without_nodeagent(made)
        assert (made.containers(), made.files(), swarm_of(first)) == (containers, files, swarm)

        while not (said := made.laptop.type(f"{adopt}; exit")).endswith("exit 0"):
            assert said.endswith("exit 137"), said
            assert made.containers() == containers
        print(len(list((tmp_path / "killed").iterdir())), "kills")
        assert (made.containers(), made.files(), swarm_of(first)) == (containers, files, swarm)
        assert len(first.sh("nodeagent consul members").splitlines()) == 1 + 3
        assert "ivy" in first.sh("docker node ls")

        made.laptop.must(f"{adopt} --options")
        gum = made["gum"]
        assert "10.10.9.41" in gum.sh("getent hosts fir.node.nodeagent")
        backups.wait_stack(made.machines.values(), "hazel")
        first.sh("docker node rm ivy")
        assert_healthy(gum)
        assert len(json.loads(gum.sh("curl -s 127.0.0.1:8500/v1/agent/members"))) == 1

        user_data = (tmp_path / "demo/worker.yaml").read_text("utf-8")
        newcomer = lab.machine("worker-new", address="10.10.9.45", user_data=user_data)
        with cluster.ready([newcomer]):
            assert cluster.swarm_nodes(first)["worker-new"]["Status"] == "Ready"
            newcomer.sh("nodeagent leave", timeout_s=120)
        made.laptop.must(f"{adopt} --back")
        assert_without_nodeagent(made)
        assert made.files() == files
        wait_swarm(first, swarm)
        traffic.wait_running(first, {"watcher": 3})


def make_five(made: Handmade) -> None:
    """Three managers that also work, two workers, and a client that we cannot log in to."""
    for name, address in {**MANAGERS, **WORKERS}.items():
        made.add(name, address)
    made.add("asks", "10.10.9.30", ssh=False)
    made.wait_engines()
    first = made["alder"]
    pool = "--default-addr-pool=10.77.0.0/16"
    first.sh(f"docker swarm init --autolock {pool} --advertise-addr={first.address}", timeout_s=60)
    for name in ("birch", "cedar"):
        made.join(name, "alder", "manager", f"--advertise-addr={made[name].address}")
    # One has been there before, drained and with a label, and has joined again.
    made.join("elder", "alder", "worker")
    first.sh("docker node update --availability=drain --label-add=old=yes elder")
    made["elder"].sh("docker swarm leave", timeout_s=60)
    for name in (*WORKERS, "asks"):
        made.join(name, "alder", "worker")
    traffic.make_network(first, made["asks"])
    backups.deploy(first, "daisy")
    first.sh(WATCHER)
    backups.wait_stack(made.machines.values(), "daisy")
    first.sh("docker node update --availability=pause asks")
    for name, replicas in REPLICAS.items():
        traffic.create(first, name, replicas=replicas)
    traffic.start_client(made["asks"], *REPLICAS)


def test_five_nodes_are_adopted_get_their_options_and_are_reset(lab: Lab, tmp_path: Path) -> None:
    with handmade(lab, tmp_path) as made:
        make_five(made)
        name_consul(made)
        first = made["alder"]
        five = [made[name] for name in (*WORKERS, *MANAGERS)]
        swarm, containers, files = swarm_of(first), made.containers(), made.files()

        said = " ".join(made.laptop.must(command("--plan", first)).split())
        assert "cedar at 10.10.9.13: to be a server" in said
        assert "asks: left out, because it is not reached" in said
        assert "The old entry of elder, which is down, will be removed." in said
        assert "alder, birch, cedar, daisy, elder: dns, log-driver, log-opts" in said
        assert_without_nodeagent(made)

        with traffic.counting(made["asks"]) as answers:
            made.laptop.must(command("", first))
            print(made["daisy"].sh("nodeagent status"))
            first.sh("nodeagent backup --now", timeout_s=120)
            assert_healthy(made["daisy"])
        print("adopted:", answers)
        assert not answers.failed, answers.failed
        assert (made.containers(), made.files(), swarm_of(first)) == (containers, files, swarm)

        with traffic.counting(made["asks"]) as answers:
            made.laptop.must(command("--options", first))
        print("options:", answers)
        assert not answers.failed, answers.failed
        for machine in five:
            options = json.loads(machine.read(str(paths.DAEMON_JSON)))
            assert options.keys() == {"max-concurrent-downloads", "dns", "log-driver", "log-opts"}
        backups.wait_stack(five, "daisy")
        assert_healthy(made["daisy"])
        wait_swarm(first, swarm, moved=REPLICAS)

        for machine in five:
            print(machine.sh("nodeagent reset --drop-secrets --yes", timeout_s=400))
        for name in MANAGERS:
            assert cluster.swarm(made[name])["LocalNodeState"] == "active", name
        backups.wait_stack(five, "daisy")
        traffic.wait_running(first, {**REPLICAS, "watcher": 6})
        wait_swarm(first, swarm, moved=REPLICAS)
        assert made.files() == files
        assert_without_nodeagent(made)


@pytest.fixture
def pair(lab: Lab, tmp_path: Path) -> Iterator[Handmade]:
    with handmade_pair(lab, tmp_path) as made:
        yield made


def test_a_swarm_that_the_last_release_adopted_is_upgraded_and_given_back(
    pair: Handmade,
) -> None:
    manager, program = pair["alder"], pair.laptop.home / "bin/nodeagent"
    swarm, containers, files = swarm_of(manager), pair.containers(), pair.files()
    pair.laptop.environment = {"PYTHONPATH": ""}  # or the old file could run this tree's code
    program.unlink()
    shutil.copy(releases.of(releases.LAST), program)
    pair.laptop.must(command("", manager))

    shutil.copy(cluster.release(), program)
    said = pair.laptop.must("nodeagent push demo --upgrade")
    assert said.count(" -> ") == 1, "only the release changes, on both alike"
    assert "2 nodes are changed" in said
    assert_healthy(pair["daisy"])
    assert (pair.containers(), pair.files(), swarm_of(manager)) == (containers, files, swarm)

    pair.laptop.must("nodeagent uninstall demo --yes")
    assert_without_nodeagent(pair)
    assert (pair.containers(), pair.files(), swarm_of(manager)) == (containers, files, swarm)


@pytest.mark.parametrize("where", ["laptop", "manager"])
def test_services_with_data_are_pinned_without_a_restart(pair: Handmade, where: str) -> None:
    manager = pair["alder"]
    cluster.on_all(list(pair.machines.values()), "mkdir /srv/data")
    options = {
        "named": "--mount src=named,dst=/data",
        "bound": "--mount type=bind,src=/srv/data,dst=/data",
        "each": "--replicas 2 --mount src=each,dst=/data",
        "unnamed": "--constraint node.role==manager --mount dst=/data",
    }
    for name, own in options.items():
        writes = f"{cluster.BOX_IMAGE} sh -c 'sleep 1; date >/data/row; exec sleep 1d'"
        manager.sh(f"{volumes.CREATE} --name {name} {own} --stop-signal KILL {writes}")
    traffic.wait_running(manager, {"watcher": 2, "named": 1, "bound": 1, "each": 2, "unnamed": 1})
    volumes.run_in(manager, "unnamed", "touch", "/data/row")
    containers = pair.containers()

    if where == "laptop":
        swarm = swarm_of(manager)
        said = pair.laptop.must(command("--plan", manager))
        assert swarm_of(manager) == swarm
        pair.laptop.must(command("", manager))
    else:
        file = cluster.cluster_file(pair.lab, servers=1, join=[manager.address])
        for staged in user_data.parse_files(cluster.user_data(file, "server"))[:2]:
            manager.write(f"/root/{Path(staged.path).name}", staged.text, 0o600)
        manager.sh(f"curl -sSfo /root/nodeagent.pyz {file['agent']['url']}")
        adopt = "cd /root; python3 nodeagent.pyz adopt --spec node.yaml --secrets secrets.json"
        said = manager.sh(adopt, timeout_s=120)
        cluster.wait_ready([manager])
    said = " ".join(said.split())
    assert "unnamed has data in an anonymous volume at /data" in said
    for name in ("named", "bound", "each"):
        assert f"{name} is pinned to its data on" in said
        placement = "{{json .Spec.TaskTemplate.Placement}}"
        found = json.loads(manager.sh(f"docker service inspect -f '{placement}' {name}"))
        assert (len(found["Constraints"]), found["MaxReplicas"]) == (1, 1)
    assert pair.containers() == containers
