"""Records what a release stores, for tests/data/releases: `python -m tests.lab.record_samples C`.

The release of commit C makes a cluster of a server and a worker, and uses each feature that stores
something. The sample is one archive, because git keeps neither modes nor empty directories:

    server1/, worker1/    the nodes' files, below their own paths
    demo/                 the cluster directory
    backups/              the cluster's backups
    storage/              the restic repositories
    consul.json           the output of `consul kv export`
    swarm.json            the output of `docker inspect`, by kind of object
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import tarfile
import tempfile
from pathlib import Path
from typing import Any

import yaml

from tests.lab.clusters import cluster, owners_machines
from tests.lab.rig import fixtures, releases
from tests.lab.rig.host import run
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios import volumes
from tests.lab.scenarios.volumes import Owner

SAMPLES = cluster.PROJECT / "tests/data/releases"

# The first release with each feature.
BOOTSTRAP = "3b6f6132"
VOLUME_BACKUPS = "ac0f0fa5"
RESTORE = "f5d88bf2"
DEPLOY = "33563484"
BIND_MOUNTS = "94270d71"

SETTINGS: dict[str, Any] = {"engine": {"log": {"max_size": "7m"}}}
STACK = """\
version: "3.8"
services:
  db:
    image: {image}
    command: sleep 1d
    stop_signal: SIGKILL
    environment: [RELEASE={release}]
    secrets: [word]
    volumes: [data:/data]
    deploy: {{endpoint_mode: dnsrr, placement: {{constraints: [{constraint}]}}}}
volumes:
  data: {{labels: {{about: notes}}}}
secrets:
  word: {{file: ./word}}
"""
#: Two directories, one of them with extra slashes, a job that succeeds, and a job that fails.
SITE = """\
name: site
x-box: &box {{image: "{image}", stop_signal: SIGKILL, deploy: {{endpoint_mode: dnsrr}}}}
services:
  migrate: {{<<: *box, command: "true"}}
  web:
    <<: *box
    command: sleep 1d
    volumes: ["/srv/pages:/pages", "/srv//uploads/:/uploads"]
    depends_on: {{migrate: {{condition: service_completed_successfully}}}}
  report:
    <<: *box
    command: "false"
    depends_on: [web]
    deploy: {{endpoint_mode: dnsrr, mode: replicated-job}}
"""
#: Prints a node's files, without the programs, caches and databases of others.
LIST_FILES = r"""
cd /var/lib/nodeagent
find /etc/nodeagent /etc/docker/daemon.json /etc/machine-id /var/lib/cloud/data/instance-id $PWD \
    \( -path $PWD/engine -o -path $PWD/images -o -path $PWD/backups -o -path $PWD/consul/bin \
    -o -path $PWD/consul/data/raft -o -path $PWD/volumes/cache -o -path $PWD/volumes/reserve \) \
    -prune -o -type f -print
find /var/lib/docker/volumes -name nodeagent-identity
"""


def main() -> None:
    parser = argparse.ArgumentParser(description="Record what a release stores.")
    parser.add_argument("commit")
    commit = _git("rev-parse", parser.parse_args().commit)
    os.environ.pop("PYTHONPATH", None)  # or the release's file would run this tree's code
    release = releases.of(commit)
    with tempfile.TemporaryDirectory() as scratch, Lab(fixtures.TESTS) as lab:
        home, sample = Path(scratch, "home"), Path(scratch, "sample")
        home.mkdir()
        sample.mkdir()
        if _has(commit, BOOTSTRAP):
            with volumes.owner(lab, home, release) as owner:
                _use_from_laptop(owner, commit)
                _copy_cluster(owner["server1"], owner["worker1"], sample)
            shutil.copytree(home / "storage", sample / "storage")
            shutil.copytree(home / "demo", sample / "demo")
        else:
            with owners_machines.site(lab, home, **SETTINGS) as site:
                _use_from_user_data(site, release)
                _copy_cluster(site["server1"], site["worker1"], sample)
            (sample / "demo").mkdir(0o700)
            for name in ("cluster.yaml", "secrets.json"):
                shutil.copy(home / name, sample / "demo")
        _pack(sample, SAMPLES / f"{commit[:8]}.tar.xz")


def _git(*words: str) -> str:
    return run("git", "-C", cluster.PROJECT, *words).stdout.strip()


def _has(commit: str, feature: str) -> bool:
    return _git("merge-base", commit, feature).startswith(feature)


# -- Use the release


def _use_from_user_data(site: owners_machines.Site, release: Path) -> None:
    """The first release has no `bootstrap`."""

    def ask(*words: str) -> str:
        return run("python3", release, *words, cwd=site.directory).stdout

    keys = {"join": cluster.servers_of(cluster.PAIR), "servers": 1, **site.keys}
    file = cluster.cluster_file(site.lab, agent=releases.source(site.lab, release), **keys)
    (site.directory / "cluster.yaml").write_text(yaml.safe_dump(file), "utf-8")
    ask("secrets", "new", "secrets.json")
    for role in ("server", "worker"):
        user_data = ask("user-data", "--role", role, "--secrets", "secrets.json", "cluster.yaml")
        (site.directory / f"{role}.yaml").write_text(user_data, "utf-8")
    for machine in site.make(cluster.PAIR):
        machine.boot()
    cluster.wait_ready(site.all)
    site["server1"].sh("nodeagent consul kv put shop/owner alice")
    site["server1"].sh("nodeagent secrets rotate gossip", timeout_s=240)
    cluster.wait_ready(site.all)


def _use_from_laptop(owner: Owner, commit: str) -> None:
    laptop = owner.laptop
    file = laptop.home / "demo/cluster.yaml"
    settings = yaml.safe_load(file.read_text("utf-8")) | SETTINGS
    if not _has(commit, VOLUME_BACKUPS):
        del settings["backups"]["volumes"]
        (laptop.home / "demo/restic.env").unlink()
    file.write_text(yaml.safe_dump(settings), "utf-8")
    owner.rent({"server1": 11, "worker1": 21})
    server, worker = owner["server1"], owner["worker1"]
    laptop.must("nodeagent bootstrap demo machines.txt --open")
    server.sh("nodeagent consul kv put shop/owner alice")

    if not _has(commit, VOLUME_BACKUPS):
        _deploy_with_docker(server, "node.role==manager")
        volumes.container(server, "shop_db")
        server.sh("nodeagent changes --remember", timeout_s=120, check=False)  # fails on a warning
        server.sh("nodeagent backup --now", timeout_s=120)
        server.sh("nodeagent drain worker1", timeout_s=120)
        return

    laptop.must("sed -i 's/max_size: 7m/max_size: 7m\\n    max_file: 4/' demo/cluster.yaml")
    laptop.must("nodeagent push demo")
    if _has(commit, DEPLOY):
        server.sh("docker node update --availability pause server1")
        _deploy(owner, release=1)
        if _has(commit, BIND_MOUNTS):
            _deploy_site(owner)
        server.sh("docker node update --availability active server1")
    else:
        _deploy_with_docker(server, "node.role==worker")
    for note in ("first", "second"):
        volumes.run_in(worker, "shop_db", "sh", "-c", f"echo {note} >/data/note")
        laptop.must("nodeagent backup demo --now")
    if _has(commit, DEPLOY):
        _deploy(owner, release=2)
        laptop.must("nodeagent move demo shop_db server1")
    elif _has(commit, RESTORE):
        laptop.must("nodeagent restore demo shop_db")
    volumes.wait_released(server)


def _deploy_with_docker(server: Machine, constraint: str) -> None:
    server.write("/root/word", "hush")
    stack = STACK.format(image=cluster.BOX_IMAGE, release=1, constraint=constraint)
    server.write("/root/shop.yaml", stack)
    server.sh("docker stack deploy -d --resolve-image never -c /root/shop.yaml shop", timeout_s=60)


def _deploy(owner: Owner, release: int) -> None:
    stack = STACK.format(image=cluster.BOX_IMAGE, release=release, constraint="")
    (owner.laptop.home / "word").write_text("hush", "utf-8")
    (owner.laptop.home / "shop.yaml").write_text(f"name: shop\n{stack}", "utf-8")
    owner.laptop.must("nodeagent deploy demo shop.yaml")


def _deploy_site(owner: Owner) -> None:
    (owner.laptop.home / "site.yaml").write_text(SITE.format(image=cluster.BOX_IMAGE), "utf-8")
    owner.refused("nodeagent deploy demo site.yaml")
    script = "echo index >/pages/note; echo photo >/uploads/note"
    volumes.run_in(owner["worker1"], "site_web", "sh", "-c", script)


# -- Copy what it has stored


def _copy_cluster(server: Machine, worker: Machine, sample: Path) -> None:
    worker.sh("nodeagent pause slow disks", timeout_s=60)
    server.sh("systemctl stop nodeagent")  # so that all parts are from one moment
    for machine in (server, worker):
        for path in machine.sh(LIST_FILES).splitlines():
            copy = sample / f"{machine.name}{path}"
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(cluster.inside(machine, path), copy)
    backups = cluster.inside(server, "/var/lib/nodeagent/backups")
    if backups.exists():
        shutil.copytree(backups, sample / "backups")
    exported = server.sh("nodeagent consul kv export")  # with 0.1.0, after a warning about /tmp
    (sample / "consul.json").write_text(exported[exported.index("[") :], "utf-8")
    swarm = {}
    for kind in ("node", "service", "config", "secret", "network"):
        swarm[kind] = _inspect(server, f"docker {kind} ls -q", f"docker {kind} inspect")
    swarm["task"] = _inspect(server, "docker node ps -q $(docker node ls -q)", "docker inspect")
    (sample / "swarm.json").write_text(json.dumps(swarm, indent=1), "utf-8")


def _inspect(server: Machine, list_ids: str, inspect: str) -> object:
    return json.loads(server.sh(f"{list_ids} | xargs -r {inspect}") or "[]")


def _pack(sample: Path, archive: Path) -> None:
    archive.parent.mkdir(exist_ok=True)
    with tarfile.open(archive, "w:xz") as tar:
        for part in sorted(sample.iterdir()):
            tar.add(part, part.name)
    print(f"{archive}: {archive.stat().st_size} bytes")


if __name__ == "__main__":
    main()
