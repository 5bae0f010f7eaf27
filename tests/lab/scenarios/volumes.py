"""What the tests of volumes share: an owner's cluster with storage for restic, and a database."""

from __future__ import annotations

import contextlib
import importlib
import itertools
import json
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import yaml

from nodeagent.core import paths
from nodeagent.shared.records.volume_records import location_label
from tests.lab.clusters import cluster
from tests.lab.rig import host, images, pages
from tests.lab.rig.host import CommandError, Waiting, wait_until
from tests.lab.rig.lab import BRIDGE, GATEWAY, Lab, Machine, is_listening_on
from tests.lab.standins import repositories, standin_images
from tests.lab.standins.account import let_in, make_laptop
from tests.lab.standins.laptop import Laptop

PORT = 8098  # of the storage
ADDRESS = f"rest:http://{GATEWAY}:{PORT}/demo"
STORAGE_PASSWORD = "hush-hush-4711"
CREDENTIALS = f"RESTIC_REST_USERNAME=demo\nRESTIC_REST_PASSWORD={STORAGE_PASSWORD}\n"
POSTGRES = "postgres:17"
PACKAGES = ("restic", "rsync", "libpopt0")
CREATE = "docker service create --detach --no-resolve-image --endpoint-mode dnsrr"
DATABASE = (
    f"{CREATE} --name db --mount src=site_database,dst=/var/lib/postgresql/data --secret word "
    "--env POSTGRES_USER=app --env POSTGRES_PASSWORD_FILE=/run/secrets/word --restart-delay 1s "
    "--health-cmd 'pg_isready --host 127.0.0.1' --health-interval 2s --health-start-period 10m"
)


@dataclass
class Owner:
    """A laptop with the directory `demo`, and the machines that are there now."""

    lab: Lab
    laptop: Laptop
    key: str
    machines: dict[str, Machine] = field(default_factory=dict)

    def __getitem__(self, name: str) -> Machine:
        return self.machines[name]

    def rent(
        self,
        numbers: Mapping[str, int],
        *,
        flavour: str = "trixie",
        for_wireguard: bool = False,
        stand_ins: Sequence[str] = (POSTGRES,),
        prepare: Callable[[Machine], None] = lambda _machine: None,
    ) -> None:
        """Boot plain machines with the images that they would pull; list them in machines.txt.

        WireGuard needs machines with their own kernel. They are slow, and get no `stand_ins`.
        """
        sources = [repositories.nftables_source(self.lab)]
        archives = [images.box_archive()]
        if for_wireguard:
            sources.append(repositories.wireguard_source(self.lab))
        else:
            archives += map(standin_images.archive, stand_ins)
        packages = self.lab.serve(images.repository(PACKAGES, "trixie"), "restic")
        lines = []
        for name, number in numbers.items():
            machine = self.lab.machine(
                name, flavour=flavour, address=f"10.10.0.{number}", own_kernel=for_wireguard
            )
            self.machines[name] = machine
            let_in(machine, f"192.0.2.{number}", self.key)
            repositories.use_only(machine, f"deb [trusted=yes] {packages} ./\n", *sources)
            prepare(machine)
            machine.boot()
            lines.append(f"{name} 192.0.2.{number} {machine.address}\n")
        (self.laptop.home / "machines.txt").write_text("".join(lines))
        rented = [self[name] for name in numbers]
        for machine in rented:
            machine.wait_cloud_init(300)
        urls = " ".join(self.lab.serve(archive) for archive in archives)
        cluster.on_all(rented, f"for url in {urls}; do curl -sSf $url | docker load; done")

    def destroy(self, *names: str) -> None:
        for name in names:
            self.machines.pop(name).destroy()

    def upgrade_laptop(self) -> None:
        """Replace the laptop's program with this tree's."""
        (self.laptop.home / "bin/nodeagent").unlink()
        (self.laptop.home / "bin/nodeagent").symlink_to(cluster.release())

    def listed(self) -> dict[str, Any]:
        said = self.laptop.must("nodeagent backup demo --json || [ $? = 4 ]").removesuffix("exit 0")
        return dict(json.loads(said))

    def stored(self, *options: str) -> dict[str, Any]:
        """What `nodeagent restore` lists."""
        said = self.laptop.must(f"nodeagent restore demo {' '.join(options)} --json 2>/dev/null")
        listing = json.loads(said.removesuffix("exit 0"))
        jsonschema: Any = importlib.import_module("jsonschema")
        jsonschema.validate(listing, json.loads((pages.DOCS / "restore.schema.json").read_text()))
        return dict(listing)

    def refused(self, command: str, exit_code: int = 3) -> list[str]:
        """Type a command that has to fail, and return the commands that it prints."""
        said = self.laptop.type(command)
        assert said.endswith(f"exit {exit_code}"), said
        return commands_in(said)

    def restic(self, name: str, command: str) -> str:
        """Type the page's lines. This restic is too old to take the login from variables."""
        address = ADDRESS.replace("//", f"//demo:{STORAGE_PASSWORD}@")
        opening = pages.printed("restore.md", "RESTIC_PASSWORD=")
        said = self.laptop.must(f"address={address} name={name}\n{opening}{command}")
        return said.removesuffix("exit 0")


def commands_in(said: str) -> list[str]:
    """The commands that stand on lines of their own."""
    return re.findall(r"^ +((?:nodeagent|docker) .*)$", said, re.MULTILINE)


def follow_fix(owner: Owner, server: Machine, finding: dict[str, Any]) -> None:
    """Type the one command of a fix where its comment says."""
    [line] = finding["fix"]
    place = line.partition("  # on ")[2].partition(",")[0]
    if place == "your computer":
        owner.laptop.must(line)
    else:
        (server if place == "a server" else owner[place]).sh(line)


def wait_for_notice(owner: Owner, words: str) -> list[str]:
    """Return the commands in the notices of `status`, once one of them has these words."""

    def notices() -> str | Waiting:
        said = owner.laptop.type("nodeagent status demo --json").rpartition("exit ")[0]
        text = "; ".join(node["sentence"] for node in json.loads(said)["nodes"])
        return text if words in text else Waiting(text)

    text = wait_until(notices, 120, f"status to say {words!r}", pause_s=1)
    return re.findall(r"(?:nodeagent restore|sudo rm|docker) [^;)]*", text)


def wait_released(server: Machine) -> None:
    def is_released() -> bool | Waiting:
        left = server.sh("for it in service node; do docker $it inspect $(docker $it ls -q); done")
        return "nodeagent.volumes" not in left or Waiting(left)

    wait_until(is_released, 120, "the constraints and labels to be removed")


def wait_forgotten(server: Machine, node: str, *names: str) -> None:
    """Wait until a node has reported that these volumes are deleted, and has lost their labels."""

    def is_unlabelled() -> bool | Waiting:
        labels = server.sh(f"docker node inspect -f {{{{.Spec.Labels}}}} {node}")
        return not any(location_label(name) in labels for name in names) or Waiting(labels)

    wait_until(is_unlabelled, 120, f"{node} to report the deleted volumes")


def started_containers(machine: Machine) -> list[str]:
    """The services of the containers that have ever run on a machine, and are still listed."""
    template = '{{.State.StartedAt}} {{index .Config.Labels "com.docker.swarm.service.name"}}'
    lines = machine.sh(f"docker ps -aq | xargs -r docker inspect -f '{template}' || :").splitlines()
    return sorted(line.split()[1] for line in lines if line.startswith("2"))


def report_of(node: Machine) -> dict[str, Any]:
    return dict(json.loads(node.read(str(paths.VOLUMES_REPORT))))


def do_daily_work(node: Machine, **values: object) -> dict[str, Any]:
    """A stand-in for a day that passes: the record of the last such work is set back."""
    wait_until(lambda: not node.sh("pgrep -f 'volumes-her[e]' || :"), 120, "the job to end")
    report = report_of(node)
    report["maintenance"] |= {"at": 1.0, **values}
    node.write(str(paths.VOLUMES_REPORT), json.dumps(report), 0o600)
    node.sh("nodeagent volumes-here", timeout_s=600)

    def is_done() -> bool:
        return report_of(node)["maintenance"]["at"] > 1 and not node.sh(
            "pgrep -f 'volumes-her[e]' || :"
        )

    wait_until(is_done, 300, "the daily work")
    return dict(report_of(node)["maintenance"])


@contextlib.contextmanager
def storage(lab: Lab, directory: Path) -> Iterator[None]:
    """Serve the directory to restic at ADDRESS, for a client with CREDENTIALS."""
    host.prepare(packages={name: f"/usr/bin/{name}" for name in ("rclone", "restic")})
    serve = ("rclone", "serve", "restic", f"--addr={GATEWAY}:{PORT}", "--config=/dev/null")
    options = ("--user=demo", f"--pass={STORAGE_PASSWORD}", "--cache-objects=false")
    lab.start(
        "storage",
        *(*serve, *options, directory),
        listens=lambda pid: is_listening_on(pid, "tcp", PORT),
    )
    try:
        yield
    finally:
        lab.stop("storage")


@contextlib.contextmanager
def owner(lab: Lab, home: Path, release: Path | None = None) -> Iterator[Owner]:
    """Yield an owner whose directory asks for backups of volumes, only on request."""
    made = Owner(lab, Laptop(lab, home, {"XDG_CACHE_HOME": str(home / "cache")}), make_laptop(home))
    (home / "bin/nodeagent").symlink_to(release or cluster.release())
    for directory in ("demo", "storage"):
        (home / directory).mkdir()
    settings = {
        "consul": cluster.cluster_file(lab)["consul"],
        "backups": {"every": "never", "volumes": {"repository": ADDRESS}},
    }
    (home / "demo/cluster.yaml").write_text(yaml.safe_dump(settings))
    (home / "demo/restic.env").write_text(CREDENTIALS)
    with contextlib.ExitStack() as stack:
        lab.run("ip", "address", "add", "192.0.2.1/24", "dev", BRIDGE)
        stack.callback(lab.run, "ip", "address", "delete", "192.0.2.1/24", "dev", BRIDGE)
        stack.enter_context(storage(lab, home / "storage"))
        stack.callback(lambda: made.destroy(*made.machines))
        yield made


def start_database(server: Machine, *options: str) -> None:
    server.sh("echo hush | docker secret create word -")
    server.sh(f"{DATABASE} {' '.join(options)} {POSTGRES}")


def container(machine: Machine, service: str) -> str:
    """The id of a service's container here, once it runs and has passed any health check."""

    def running() -> str | Waiting:
        filters = f"--filter name=^{service}\\\\. --filter health=healthy --filter health=none"
        return machine.sh(f"docker ps --quiet {filters}") or Waiting(machine.sh("docker ps --all"))

    return wait_until(running, 240, f"{service} to run on {machine.name}")


def run_in(machine: Machine, service: str, *argv: str) -> str:
    """Run a command in a service's container. The Engine refuses while a backup has paused it."""
    deadline = time.monotonic() + 240
    while True:
        command = ("docker", "exec", container(machine, service), *argv)
        try:
            return machine.run(*command, timeout_s=240).stdout.strip()
        except CommandError as error:
            if "is paused, unpause" not in str(error) or time.monotonic() > deadline:
                raise


def query(machine: Machine, sql: str, service: str = "db") -> str:
    psql = ("psql", "--username=app", "--tuples-only", "--no-align", f"--command={sql}")
    return run_in(machine, service, *psql)


# -- A client that writes while a database moves

#: Prints the time and the name of each row that the database on this machine has acknowledged.
#: Its arguments are the service, the prefix of its files, and the pause between two rows.
WRITER = """
until [ -e $2.stop ]; do
    row=$(hostname)-$(date +%s%N) id=$(docker ps -qf "name=^$1[.]")
    if [ "$id" ] && docker exec $id psql -qU app -c "INSERT INTO written VALUES ('$row')"; then
        echo "$(date +%s.%N) $row" >>$2.acknowledged
    fi
    sleep $3
done
"""


@dataclass
class Writes:
    """What `writing` has seen; it is filled in at the end."""

    rows: set[str] = field(default_factory=set)
    longest_gap_s: float = 0.0


@contextlib.contextmanager
def writing(
    machines: Sequence[Machine], service: str = "db", pause_s: float = 0.2
) -> Iterator[Writes]:
    """Insert rows wherever the database runs. It has to begin on the first of these machines.

    Several databases can have a client at the same time.
    """
    unit = "writer-" + re.sub(r"\W", "", service)
    file = f"/root/{unit}"
    query(machines[0], "CREATE TABLE IF NOT EXISTS written (name text)", service)
    for machine in machines:
        machine.write(file, WRITER)
        machine.sh(
            f"rm -f {file}.stop; : >{file}.acknowledged; "
            f"systemd-run --collect --unit {unit} sh {file} {service} {file} {pause_s}"
        )

    def acknowledged() -> list[list[str]]:
        texts = [machine.read(f"{file}.acknowledged") for machine in machines]
        return [line.split() for line in "".join(texts).splitlines()]

    writes = Writes()
    try:
        wait_until(acknowledged, 60, "a first row")
        yield writes
        count = len(acknowledged())
        wait_until(lambda: len(acknowledged()) > count, 120, "a last row")
    finally:
        has_ended = f"while systemctl is-active --quiet {unit}; do sleep 0.2; done"
        cluster.on_all(machines, f"touch {file}.stop; {has_ended}")
    times = sorted(float(time) for time, _ in acknowledged())
    writes.rows = {row for _, row in acknowledged()}
    writes.longest_gap_s = max(later - earlier for earlier, later in itertools.pairwise(times))


def written_rows(machine: Machine, service: str = "db") -> set[str]:
    return set(query(machine, "SELECT name FROM written", service).split())
