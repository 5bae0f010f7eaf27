"""Nodes get Docker's own packages, from the lab's stand-in for Docker's repository.

Every machine begins with Debian's Engine or with none. An Engine that is named to the lab goes only
into the stand-in's packages.
"""

from __future__ import annotations

import contextlib
import re
import shlex
from pathlib import Path

import pytest
import yaml

from nodeagent.shared.engine_upgrade import upgrade_fixes
from tests.lab.clusters import cluster
from tests.lab.observers import updates
from tests.lab.observers.units import engine_pid
from tests.lab.rig import host, images, versions
from tests.lab.rig.packer_provisioning import pack, verify
from tests.lab.scenarios import installation, volumes
from tests.lab.standins import debian_archive, docker_repository, repositories, standin_images
from tests.lab.standins.account import let_in, make_laptop
from tests.lab.standins.laptop import Laptop

pytestmark = pytest.mark.in_order

NAMED_ENGINE = versions.engine()
SETTING = "engine.packages"
DOCKERS = {"docker-ce", "docker-ce-cli", "containerd.io"}
DEBIANS = {"docker.io", "docker-cli", "containerd", "runc"}
ADDRESS = cluster.SERVERS["server1"]
TIMEOUT_S = 600
#: Debian 13's Engine is too old for this key.
NEEDS_27 = f"""
services:
  idle:
    image: {images.BOX_IMAGE}
    command: sleep 1d
    oom_score_adj: 100
    deploy: {{endpoint_mode: dnsrr}}
"""


@pytest.fixture(scope="module")
def repository(lab, tmp_path_factory):
    """The stand-in. While it is served, the lab's nodeagent accepts its key."""
    debian_archive.serve_archive(lab)
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("NODEAGENT_LAB_DOCKERD", raising=False)
        with docker_repository.served(lab, NAMED_ENGINE) as served:
            program = served.trusting_program(cluster.release())
            patch.setattr(cluster, "release", lambda: program)
            # Elsewhere, the copy would run the files that the original has unpacked.
            patch.setenv("SHIV_ROOT", str(tmp_path_factory.mktemp("unpacked")))
            yield served


@contextlib.contextmanager
def plain_machine(repository, **options):
    """Yield a machine without an Engine, switched off."""
    lab = repository.lab
    layers = [debian_archive.layer_without_engine(lab)]
    machine = lab.machine("server1", address=ADDRESS, layers=layers, **options)
    try:
        repository.trust_certificate(machine)
        yield machine
    finally:
        machine.destroy()


def one_server(lab):
    return cluster.cluster_file(lab, servers=1, join=[])


def user_data(cluster_file, directory):
    """Return a server's user-data, as the program with the stand-in's key writes it."""
    (directory / "cluster.yaml").write_text(yaml.safe_dump(cluster_file))
    host.run(cluster.release(), "user-data", "cluster.yaml", cwd=directory, timeout_s=TIMEOUT_S)
    return (directory / "server.yaml").read_text()


def boot_for_laptop(machines, home):
    """Boot the machines, and return a laptop whose cluster directory selects the lab's Consul."""
    lab = machines[0].lab
    key = make_laptop(home)
    (home / "bin/nodeagent").symlink_to(cluster.release())
    (home / "machines.txt").write_text("".join(f"{one.name} {one.address}\n" for one in machines))
    (home / "demo").mkdir(0o700)
    settings = {"consul": cluster.cluster_file(lab)["consul"]}
    (home / "demo/cluster.yaml").write_text(yaml.safe_dump(settings))
    for machine in machines:
        let_in(machine, None, key)
        machine.boot()
    laptop = Laptop(lab, home, {"XDG_CACHE_HOME": str(home / "cache")})
    laptop.must("nodeagent --version")  # unpacks the program
    for machine in machines:
        machine.wait_cloud_init(TIMEOUT_S)
    return laptop


def engine_packages(machine):
    """Return the versions of the installed packages that belong to either Engine."""
    listed = machine.sh("dpkg-query -Wf '${db:Status-Status} ${Package} ${Version}\\n'")
    installed = dict(re.findall(r"(?m)^installed (\S+) (\S+)$", listed))
    return {name: installed[name] for name in installed.keys() & (DOCKERS | DEBIANS)}


def assert_runs_dockers_packages(machine, repository):
    packages = engine_packages(machine)
    assert packages.keys() == DOCKERS
    assert packages["docker-ce"] == repository.engine_version
    assert machine.sh(f"readlink /proc/{engine_pid(machine)}/exe") == "/usr/bin/dockerd"
    cluster.assert_containers_work([machine])


# -- New machines


def test_a_node_from_user_data(lab, repository, tmp_path):
    with plain_machine(repository, user_data=user_data(one_server(lab), tmp_path)) as node:
        node.boot()
        assert node.wait_cloud_init(TIMEOUT_S)["errors"] == []
        cluster.wait_ready([node])
        assert_runs_dockers_packages(node, repository)
        assert installation.engine_starts(node) == 1
        assert not node.sh("command -v git", check=False), "no node needs this recommendation"
        node.run("nodeagent", "diagnose", "--wait", timeout_s=TIMEOUT_S)


def test_a_node_from_bootstrap(repository, tmp_path):
    with plain_machine(repository) as node:
        boot_for_laptop([node], tmp_path).must("nodeagent bootstrap demo machines.txt")
        assert_runs_dockers_packages(node, repository)


def test_a_baked_image_needs_no_repository_at_its_first_boot(lab, repository, tmp_path):
    data = one_server(lab)
    with plain_machine(repository) as machine:
        machine.boot()
        machine.wait_cloud_init(TIMEOUT_S)
        pack(machine, data, tmp_path)
        assert verify(machine) == (0, ["fit to be cloned"])
        host.run("cp", "-a", machine.upper, machine.volumes, tmp_path, timeout_s=TIMEOUT_S)
        layers = [tmp_path / "upper", *map(Path, machine.layers)]
    clones = cluster.make(lab, {**data, "agent": {}}, {"server1": ADDRESS}, layers)
    host.run("cp", "-a", f"{tmp_path / 'volumes'}/.", clones[0].volumes, timeout_s=TIMEOUT_S)
    with repository.unreachable(), cluster.ready(clones):
        assert_runs_dockers_packages(clones[0], repository)
        assert clones[0].wait_cloud_init(TIMEOUT_S)["errors"] == []
        told = clones[0].read(installation.TOLD)
        assert "nodeagent: found /opt/nodeagent/nodeagent in the image" in told


# -- A repository that cannot be used


def test_a_wrong_key_ends_a_first_boot_with_one_error(lab, repository, tmp_path):
    text = user_data(one_server(lab), tmp_path)
    with repository.with_other_key(), plain_machine(repository, user_data=text) as node:
        node.boot()
        node.wait_cloud_init(TIMEOUT_S)
        message = installation.refused(node)
        print(message)
        assert SETTING in message
        assert "is not signed with Docker's key" in message
        assert engine_packages(node) == {}


def test_an_unreachable_repository_ends_bootstrap_with_advice_that_works(repository, tmp_path):
    with repository.unreachable(), plain_machine(repository) as node:
        laptop = boot_for_laptop([node], tmp_path)
        said = laptop.type("nodeagent bootstrap demo machines.txt")
        assert not said.endswith("exit 0")
        [error] = re.findall(r"(?m)^nodeagent: .*", said)
        assert f"{SETTING}: distribution" in error
        assert f"Could not connect to {docker_repository.HOST}" in error
        assert engine_packages(node) == {}
        edit_settings(laptop, {SETTING: "distribution"})
        laptop.must("nodeagent bootstrap demo machines.txt")
        assert engine_packages(node).keys() == DEBIANS
        assert not node.sh(f"grep -rl {docker_repository.HOST} /etc/apt", check=False)


# -- A running cluster


@pytest.fixture(scope="module")
def running(lab, repository, tmp_path_factory):
    """A server and a worker that came with Debian's Engine, and a database on the worker."""
    with contextlib.ExitStack() as undo:
        nodes = []
        for name, address in {"server-d1": "10.10.0.31", "worker-d1": "10.10.0.32"}.items():
            node = lab.machine(name, address=address)
            undo.callback(node.destroy)
            repositories.use_only(node, debian_archive.SOURCES)
            repository.trust_certificate(node)
            nodes.append(node)
        laptop = boot_for_laptop(nodes, tmp_path_factory.mktemp("laptop"))
        archives = (images.box_archive(), standin_images.archive(volumes.POSTGRES))
        for url in map(lab.serve, archives):
            cluster.on_all(nodes, f"curl -sSf {url} | docker load")
        laptop.must(f"nodeagent bootstrap demo machines.txt --servers {nodes[0].name}")
        volumes.start_database(nodes[0], f"--constraint node.hostname=={nodes[1].name}")
        yield laptop, nodes


def edit_settings(laptop, values):
    file = laptop.home / "demo/cluster.yaml"
    settings = yaml.safe_load(file.read_text())
    for path, value in values.items():
        section, key = path.split(".")
        settings.setdefault(section, {})[key] = value
    file.write_text(yaml.safe_dump(settings))


def printed_steps(output, heading):
    """Return the commands below the line that contains these words."""
    [block] = re.findall(rf"{heading}.*\n((?: +(?:\$|nodeagent ).*\n)+)", output)
    return [line.strip() for line in block.splitlines()]


def follow(laptop, lines):
    """Type each line. In place of the editor, set the values that its comment specifies."""
    for line in lines:
        if not line.startswith("${EDITOR"):
            laptop.must(line)
            continue
        assert shlex.split(line, comments=True)[1:] == ["demo/cluster.yaml"]
        values = {
            key: yaml.safe_load(value) for key, value in re.findall(r"set (\S+) to (\w+)", line)
        }
        values |= {key: [entry] for entry, key in re.findall(r"add (\w+) to ([\w.]+)", line)}
        edit_settings(laptop, values)


def belongings(nodes):
    """Return the images and volumes of each node, and the Swarm's objects."""
    on_each = "docker image ls --format '{{.Repository}}:{{.Tag}} {{.ID}}'; docker volume ls -q"
    swarm = "docker info -f {{.Swarm.Cluster.ID}}; docker node ls -q; docker service ls -q"
    outputs = [*cluster.on_all(nodes, on_each), nodes[0].sh(swarm)]
    return [sorted(output.splitlines()) for output in outputs]


def installation_times(machine):
    """Return when dpkg first and last changed one of the Engine's packages during this boot."""
    names = "|".join(map(re.escape, DOCKERS | DEBIANS))
    log = machine.read("/var/log/dpkg.log")
    times = re.findall(rf"(?m)^(\S+ \S+) status \S+ (?:{names}):", log)
    return times[0], times[-1]


def test_an_installed_engine_is_kept(running):
    laptop, nodes = running
    engines = list(map(engine_pid, nodes))
    laptop.must("nodeagent push demo")
    assert list(map(engine_pid, nodes)) == engines
    for node in nodes:
        assert engine_packages(node).keys() == DEBIANS


def test_the_printed_steps_switch_the_cluster_and_lose_no_row(running, repository):
    laptop, nodes = running
    worker = nodes[1]
    (laptop.home / "idle.yaml").write_text(NEEDS_27)
    deploy = "nodeagent deploy demo idle.yaml --plan"
    refusal = laptop.type(deploy)
    assert "needs Docker 27.0" in refusal
    volumes.container(worker, "db")
    before = belongings(nodes)
    cluster.on_all(nodes, ": >/var/log/dpkg.log")
    with volumes.writing([worker], pause_s=1) as writes:
        follow(laptop, printed_steps(refusal, "switch the nodes"))
        for node in nodes:
            assert_runs_dockers_packages(node, repository)
        volumes.container(worker, "db")
    print(f"{len(writes.rows)} rows, longest gap {writes.longest_gap_s:.1f} s")
    assert writes.rows <= volumes.written_rows(worker)
    assert belongings(nodes) == before
    first, second = sorted(map(installation_times, nodes))
    assert first[1] <= second[0], "one node at a time"
    laptop.must("nodeagent diagnose demo --wait --timeout 150")
    if NAMED_ENGINE:
        laptop.must(deploy)


def test_a_purge_of_the_removed_packages_deletes_no_data(running):
    """Debian's docker.io deletes /var/lib/docker in its postrm, with a script that prerm leaves."""
    _, nodes = running
    before, rows = belongings(nodes), volumes.written_rows(nodes[1])
    cluster.on_all(nodes, "DEBIAN_FRONTEND=noninteractive apt-get --yes purge '?config-files'")
    assert (belongings(nodes), volumes.written_rows(nodes[1])) == (before, rows)

    def is_enabled():
        """The purge also disables the units. This one starts the other two."""
        states = cluster.on_all(nodes, "systemctl is-enabled docker.service || :")
        return set(states) == {"enabled"} or host.Waiting(states)

    host.wait_until(is_enabled, TIMEOUT_S, "the agents to enable Docker again", pause_s=2)


def test_the_printed_steps_update_dockers_packages(running, repository):
    laptop, nodes = running
    rows = volumes.written_rows(nodes[1])
    repository.publish_update()
    needed = repository.engine_version.partition(":")[2]
    follow(laptop, map(str, upgrade_fixes("demo", needed, has_dockers_packages=True)))

    def is_updated():
        found = [engine_packages(node).get("docker-ce") for node in nodes]
        return set(found) == {repository.engine_version} or host.Waiting(found)

    host.wait_until(is_updated, TIMEOUT_S, "the rolling update", pause_s=2)
    updates.wait_slot_released(nodes[0], after=0)
    cluster.wait_ready(nodes)
    for node in nodes:
        assert_runs_dockers_packages(node, repository)
    assert volumes.written_rows(nodes[1]) == rows
