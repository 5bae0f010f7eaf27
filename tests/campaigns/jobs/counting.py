"""A server, a worker, and a stack whose jobs record each of their runs in PostgreSQL."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

import yaml

from tests.lab.clusters import cluster
from tests.lab.rig import images
from tests.lab.rig.flavours import FLAVOURS
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Machine
from tests.lab.scenarios import volumes
from tests.lab.scenarios.volumes import Owner
from tests.lab.standins import repositories
from tests.lab.standins.laptop import Background

Json = dict[str, Any]
#: The image of an application: it has psql, and a health check that only its web server passes.
APP = "app:1"
MAKE_APP = f"""
id=$(docker create {volumes.POSTGRES})
docker export $id | docker import --change 'ENV PATH=/bin:/usr/lib/postgresql/17/bin' \\
    --change 'HEALTHCHECK --interval=1s --retries=1 CMD false' - {APP}
docker rm --volumes $id
"""
#: It waits for the database, so a run that starts while the database is down is counted too.
COUNT = """\
export PGHOST=db PGUSER=app PGPASSWORD=hush PGCONNECT_TIMEOUT=3
psql() {{ until command psql -qc "$1"; do sleep 1; done; }}
psql 'CREATE TABLE IF NOT EXISTS runs (job text, release int)'
psql "INSERT INTO runs VALUES ('{job}', $RELEASE)"
echo "{job} of release $RELEASE"
"""
#: Docker's client creates this job, which fails. Each new leader runs it again.
WITNESS = "witness"
DNSRR = {"endpoint_mode": "dnsrr"}  # the lab's kernel has no IPVS


def rent(owner: Owner, numbers: Mapping[str, int], flavour: str = "trixie") -> None:
    """Boot machines that have the stack's images.

    They get their own suite's rsync, and Debian 13's restic, which takes a login from variables.
    """
    lab, suite = owner.lab, FLAVOURS[flavour].suite
    rsync = lab.serve(images.repository(["rsync", "libpopt0"], suite), f"rsync-{suite}")
    restic = lab.serve(images.repository(["restic"], "trixie"), "restic-alone")
    sources = [f"deb [trusted=yes] {url} ./\n" for url in (rsync, restic)]
    sources.append(repositories.nftables_source(lab))
    owner.rent(numbers, flavour=flavour, prepare=lambda new: repositories.use_only(new, *sources))
    on_all(owner, MAKE_APP)
    print("Engines", on_all(owner, "docker version --format {{.Server.Version}}"))


def on_all(owner: Owner, script: str) -> list[str]:
    return cluster.on_all(list(owner.machines.values()), script)


def server_of(owner: Owner) -> Machine:
    return next(each for name, each in owner.machines.items() if name.startswith("server"))


# -- Stack files


def box(script: str = "exec sleep 1d", **keys: Any) -> Json:
    """A service that runs a shell script in busybox, and stops at once."""
    command = ["sh", "-c", script.replace("$", "$$")]
    usual = {"image": cluster.BOX_IMAGE, "command": command, "stop_signal": "KILL"}
    return {**usual, **keys, "deploy": {**DNSRR, **keys.get("deploy", {})}}


def counter(job: str, release: int, *, before: str = "", after: str = "", **keys: Any) -> Json:
    """A service that counts its run. It shares a volume with the database, so it moves with it."""
    usual = {
        "image": volumes.POSTGRES,
        "environment": {"RELEASE": str(release)},
        "volumes": ["exports:/exports"],
        "depends_on": {"db": {"condition": "service_healthy"}},
    }
    return box(f"{before}\n{COUNT.format(job=job)}{after}", **{**usual, **keys})


def web(release: int, *jobs: str) -> Json:
    awaited = {job: {"condition": "service_completed_successfully"} for job in jobs}
    return box(environment={"RELEASE": str(release)}, depends_on=awaited)


def write(owner: Owner, stack: str, services: Mapping[str, Json], **top: Any) -> str:
    """Write the stack's file, and return the command that deploys it."""
    content = {"name": stack, "services": dict(services), **top}
    (owner.laptop.home / f"{stack}.yaml").write_text(yaml.safe_dump(content))
    return f"nodeagent deploy demo {stack}.yaml"


def write_shop(owner: Owner, services: Mapping[str, Json]) -> str:
    """As `write`, for the stack `shop` with these services and the database."""
    database = {
        "image": volumes.POSTGRES,
        "environment": {"POSTGRES_USER": "app", "POSTGRES_PASSWORD_FILE": "/run/secrets/word"},
        "secrets": ["word"],
        "volumes": ["database:/var/lib/postgresql/data", "exports:/exports"],
        "healthcheck": {
            "test": "pg_isready --host 127.0.0.1",
            "interval": "1s",
            "start_period": "10m",
        },
        "deploy": {**DNSRR, "restart_policy": {"delay": "1s"}},
    }
    top = {"volumes": {"database": {}, "exports": {}}, "secrets": {"word": {"content": "hush"}}}
    return write(owner, "shop", {"db": database, **services}, **top)


# -- Observing


def node_of(owner: Owner, service: str = "shop_db") -> Machine:
    """The machine on which a service has a running container, once there is exactly one."""

    def found() -> Machine | Waiting:
        listing = f"docker ps -qf 'name=^{service}[.]'"
        nodes = [each for each in owner.machines.values() if each.sh(listing)]
        return nodes[0] if len(nodes) == 1 else Waiting(nodes)

    return wait_until(found, 240, f"{service} to run on one node")


def runs(owner: Owner) -> dict[str, list[int]]:
    """The release of each run, by the job."""
    sql = "SELECT job, release FROM runs ORDER BY release"
    found: dict[str, list[int]] = {}
    for row in volumes.query(node_of(owner), sql, "shop_db").split():
        job, _, release = row.partition("|")
        found.setdefault(job, []).append(int(release))
    return found


def running_release(owner: Owner, service: str = "shop_web") -> int:
    return int(volumes.run_in(node_of(owner, service), service, "sh", "-c", "echo $RELEASE"))


def ps(owner: Owner, stack: str = "shop") -> dict[str, Json]:
    """The services that `ps` lists, by their keys."""
    owner.laptop.must(f"nodeagent ps demo {stack} --json >ps.json")
    listed = json.loads((owner.laptop.home / "ps.json").read_text())
    return {each["name"].removeprefix(f"{stack}_"): each for each in listed["services"]}


def ask_engine(owner: Owner, path: str) -> Any:
    curl = f"curl -sSf --unix-socket /run/docker.sock http://docker{path}"
    return json.loads(server_of(owner).sh(curl))


def service(owner: Owner, name: str) -> Json:
    return dict(ask_engine(owner, f"/services/{name}"))


def tasks(owner: Owner, name: str) -> dict[str, str]:
    """The state of each task of a service, by its id."""
    service_id = service(owner, name)["ID"]
    own = [task for task in ask_engine(owner, "/tasks") if task["ServiceID"] == service_id]
    return {task["ID"]: task["Status"]["State"] for task in own}


def wait_ended(owner: Owner, *names: str) -> None:
    """Wait until these services have no task that runs or is about to, so the counts are final."""

    def have_ended() -> bool | Waiting:
        states = {state for name in names for state in tasks(owner, name).values()}
        return states <= {"complete", "failed", "rejected", "shutdown"} or Waiting(states)

    wait_until(have_ended, 240, f"the tasks of {names} to end", pause_s=1)


def wait_retired(owner: Owner, *names: str) -> None:
    def are_retired() -> bool | Waiting:
        specs = [each["Spec"] for each in ask_engine(owner, "/services")]
        modes = [spec["Mode"] for spec in specs if spec["Name"] in names]
        return modes == [{"Replicated": {"Replicas": 0}}] * len(names) or Waiting(modes)

    wait_until(are_retired, 180, f"the agents to retire {names}", pause_s=1)


# -- Events


def kill(command: Background) -> None:
    assert not command.read("code"), f"it has already ended: {command.read()}{command.read('err')}"
    command.laptop.must(f"kill -KILL -- -$(cat {command.name}.pid)")


def create_witness(owner: Owner) -> None:
    options = "--mode replicated-job --restart-condition none --constraint node.role==manager"
    server_of(owner).sh(f"{volumes.CREATE} --name {WITNESS} {options} {cluster.BOX_IMAGE} false")
    wait_until(lambda: tasks(owner, WITNESS), 60, "the witness to get a task")
    wait_ended(owner, WITNESS)


def elect(owner: Owner, *, by_reboot: bool = False) -> None:
    """Restart the only manager, and return when it has run the failed jobs that it knows."""
    server, before = server_of(owner), tasks(owner, WITNESS)
    if by_reboot:
        for machine in owner.machines.values():
            machine.reboot(240)
    else:
        server.sh("systemctl reset-failed docker; systemctl restart docker", timeout_s=180)
    cluster.wait_ready(list(owner.machines.values()), 300)
    wait_until(lambda: tasks(owner, WITNESS).keys() - before, 120, "the witness to run again")
    wait_ended(owner, WITNESS)
