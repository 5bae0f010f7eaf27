"""What the tests of backups share: a stack to lose, and the backups that servers keep of it."""

from __future__ import annotations

import importlib
import json
import shutil
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import yaml

from nodeagent.core import paths
from nodeagent.machine.backup.tools import LocalBackupTools
from nodeagent.machine.pki.local_pki import LocalPki
from nodeagent.shared.backups import contents
from tests.lab.clusters import cluster
from tests.lab.clusters.owners_machines import Site
from tests.lab.rig import host, pages
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import GATEWAY, Machine, is_listening_on

#: Without ingress and addresses of services, for the box's kernel may lack IPVS.
STACK = f"""
version: "3.8"
x-box: &box
  image: {cluster.BOX_IMAGE}
  command: [sh, -c, "mkdir -p /www; cat /run/secrets/word /motto >/www/all; httpd -f -h /www"]
  networks: [inner]
  secrets: [word]
  configs: [motto]
  stop_signal: SIGKILL
services:
  web:
    <<: *box
    deploy: {{mode: global, endpoint_mode: dnsrr}}
  db:
    <<: *box
    deploy: {{endpoint_mode: dnsrr, placement: {{constraints: [node.labels.disk==fast]}}}}
networks:
  inner: {{driver: overlay}}
secrets:
  word: {{file: /root/word}}
configs:
  motto: {{file: /root/motto}}
"""
SERVED = "hush\nbe back"  # the secret and the config


def deploy(server: Machine, db_on: str) -> None:
    server.write("/root/word", "hush\n")
    server.write("/root/motto", "be back\n")
    server.write("/root/stack.yaml", STACK)
    server.sh(f"docker node update --label-add disk=fast {db_on}")
    server.sh("docker stack deploy --resolve-image never -c /root/stack.yaml shop", timeout_s=60)


def container(machine: Machine, service: str) -> str:
    """The id of a service's container here, and since when it runs; "" for none."""
    inspect = "docker inspect -f '{{.Id}} {{.State.StartedAt}}'"
    script = f"docker ps -q --filter name=shop_{service}. | xargs -r {inspect}"
    return machine.sh(script, check=False).strip()


def wait_stack(machines: Iterable[Machine], db_on: str, timeout_s: float = 120) -> None:
    """Return when `db` runs there alone, and `web` on each node has its secret from it by name."""
    machines = list(machines)

    def is_running() -> bool | Waiting:
        with_db = [machine.name for machine in machines if container(machine, "db")]
        if with_db != [db_on]:
            return Waiting(f"db is on {with_db}")
        for machine in machines:
            listed = container(machine, "web")
            if "\n" in listed:  # a node that was cut off starts the new task beside the old one
                return Waiting(f"{machine.name} has two containers of web")
            web = listed.partition(" ")[0]
            asked = f"docker exec {web} timeout 2 wget -qO- http://db/all 2>&1"
            answer = machine.sh(asked, check=False) if web else "no web"
            if answer.strip() != SERVED:
                return Waiting(f"{machine.name}: {answer}")
        return True

    wait_until(is_running, timeout_s, "the stack to run")


def labels(server: Machine) -> dict[str, dict[str, str]]:
    """The labels of the Swarm's nodes that have any, by their names."""
    nodes = json.loads(server.sh("docker node inspect $(docker node ls -q)"))
    pairs = [(node["Description"]["Hostname"], node["Spec"].get("Labels")) for node in nodes]
    return {name: given for name, given in pairs if given}


def wait_members(server: Machine, names: Iterable[str]) -> None:
    """Return when the Swarm and Consul know these nodes as ready, and no others."""
    expected = sorted(names)

    def is_so() -> bool | Waiting:
        in_swarm = server.sh("docker node ls --format '{{.Hostname}} {{.Status}}'", check=False)
        said = json.loads(server.sh("nodeagent status --cluster --json", check=False))
        in_consul = sorted(f"{node['name']} {node['state']}" for node in said["nodes"])
        is_swarm_so = sorted(in_swarm.splitlines()) == [f"{name} Ready" for name in expected]
        is_consul_so = in_consul == [f"{name} ready" for name in expected]
        return (is_swarm_so and is_consul_so) or Waiting(f"{in_swarm}{in_consul}")

    wait_until(is_so, 180, "the former nodes to be forgotten")


def wait_said(machine: Machine, command: str, words: str) -> None:
    def is_said() -> bool | Waiting:
        said = " ".join(machine.sh(command, check=False, timeout_s=60).split())
        return words in said or Waiting(said)

    wait_until(is_said, 120, f"`{command}` to say {words!r}")


KEPT = cluster.PROJECT / "tests/data/backups"


def address_plan(letter: str, network: int, servers: int, workers: int = 0) -> dict[str, str]:
    addresses = {f"server-{letter}{n}": f"10.10.{network}.{10 + n}" for n in range(1, servers + 1)}
    addresses |= {f"worker-{letter}{n}": f"10.10.{network}.{20 + n}" for n in range(1, workers + 1)}
    return addresses


def ask_for(site: Site, **keys: str) -> None:
    """Give the servers' specs this section `backups`; without `every`, none is taken unasked."""
    for server in site.servers:
        spec = yaml.safe_load(server.read(str(paths.SPEC)))
        spec["backups"] = {"every": "never", **keys}
        server.write(f"{paths.SPEC}.new", yaml.safe_dump(spec), 0o600)
        server.sh(f"mv {paths.SPEC}.new {paths.SPEC}; systemctl restart nodeagent")
    cluster.wait_ready(site.servers)


def listed(machine: Machine) -> dict[str, Any]:
    listing = json.loads(machine.sh("nodeagent backup --json || [ $? = 4 ]"))
    jsonschema: Any = importlib.import_module("jsonschema")
    jsonschema.validate(listing, json.loads((pages.DOCS / "backup.schema.json").read_text()))
    return dict(listing)


def opened(path: Path) -> contents.Backup:
    key = contents.encryption_key(cluster.server_secrets(), LocalPki())
    return contents.read(LocalBackupTools(), path, key)


def wait_on_all_nodes(site: Site, name: str) -> None:
    def is_on_all_nodes() -> bool | Waiting:
        path = str(paths.BACKUPS / name)
        lacking = [each for each in site.machines if not cluster.inside(site[each], path).exists()]
        return not lacking or Waiting(lacking)

    wait_until(is_on_all_nodes, 90, f"{name} to be on all nodes")


PORT = 8099  # of the server that backups are sent to


def assert_the_pages_lines_send_them_away(site: Site, program: str) -> None:
    """Have restic or rclone send a backup to a server outside, and fetch it from there."""
    host.prepare(packages={name: f"/usr/bin/{name}" for name in (program, "rclone")})
    section = pages.printed("backups.md", f"send: {program}")
    way_back = pages.printed("backups.md", {"restic": "--target", "rclone": "demo ."}[program])
    url = f"http://{GATEWAY}:{PORT}"
    for server in site.servers:
        shutil.copy(f"/usr/bin/{program}", cluster.inside(server, "/usr/bin"))
        server.write("/etc/restic/repo", f"rest:{url}/\n")
        server.write("/etc/restic/password", "open sesame\n", 0o600)
        server.write("/root/.config/rclone/rclone.conf", f"[away]\ntype = webdav\nurl = {url}\n")
    first, second, _ = site.servers
    away = site.directory / program
    away.mkdir()
    protocol = "restic" if program == "restic" else "webdav"
    serve = ("rclone", "serve", protocol, f"--addr={GATEWAY}:{PORT}", "--config=/dev/null", away)
    site.lab.start("away", *serve, listens=lambda pid: is_listening_on(pid, "tcp", PORT))
    try:
        if program == "restic":
            first.sh("restic --repository-file /etc/restic/repo -p /etc/restic/password init")
        ask_for(site, **yaml.safe_load(section)["backups"])
        name = site.take_away(first).name
        wait_said(site.all[-1], "nodeagent status --cluster", "old, and was copied off-site")
        second.sh(f"mkdir /root/{program}; cd /root/{program}; export HOME=/root; {way_back}")
        found = second.sh(f"find /root/{program} -name {name}")
        assert "1 secret: shop_word" in second.sh(f"nodeagent backup {found}")
    finally:
        site.lab.stop("away")
