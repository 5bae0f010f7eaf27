"""A classic Swarm that nodeagent has made: its managers, and containers on its overlay network.

With `NODEAGENT_LAB_SWARM` the managers are the real Swarm 1.2.9. Otherwise they are the lab's
stand-in, which passes no containers on: those then go through the Engines' own ports.
"""

from __future__ import annotations

import json
import shlex
from collections.abc import Callable
from typing import Any

import yaml

from nodeagent.core import paths, port_numbers
from tests.lab.clusters import cluster
from tests.lab.rig import images, pages, versions
from tests.lab.rig.host import LabError, Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine

IS_REAL = versions.swarm() is not None
SYSTEM = f"docker -H unix://{paths.SYSTEM_ENGINE_SOCKET}"
STARTS = "journalctl -b -u docker.service -o cat | grep -c '^Started docker.service'"


def classic_file(lab: Lab, **changes: object) -> dict[str, Any]:
    """The cluster file of a cluster that is classic where its Engines can: `auto` decides."""
    archive = images.swarm_archive()
    swarm = {
        "mode": "auto",
        "image": images.SWARM_IMAGE,
        "archive": lab.serve(archive, "swarm.tar"),
        "sha256": cluster.digest(archive),
    }
    return cluster.cluster_file(lab, swarm=swarm, **changes)


def keys_of_the_page(lab: Lab) -> dict[str, Any]:
    """The cluster file of docs/classic-swarm.md, without the keys that the reader fills in."""
    keys = yaml.safe_load(pages.printed("classic-swarm.md", "cluster: doccur", {"eth1": "host0"}))
    for readers_own in ("agent", "servers", "join"):
        del keys[readers_own]
    keys["swarm"] = classic_file(lab)["swarm"] | keys["swarm"]
    return dict(keys)


def tls(machine: Machine, port: int) -> str:
    """The docker command on a server, for a port anywhere, with that server's certificate."""
    pem = paths.ENGINE_CERTIFICATE
    keys = f"--tlsverify --tlscacert {paths.ENGINE_AUTHORITIES} --tlscert {pem} --tlskey {pem}"
    return f"docker {keys} -H tcp://{machine.address}:{port}"


def info(machine: Machine, by: Machine | None = None) -> dict[str, str] | None:
    """What the manager there says of itself, asked by a server; None when it says nothing."""
    words = tls(machine, port_numbers.CLASSIC_MANAGER_PORT)
    said = (by or machine).run("sh", "-c", f"{words} info -f '{{{{json .}}}}'", check=False)
    try:
        pairs = json.loads(said.stdout)["SystemStatus"] or []
    except (ValueError, KeyError, TypeError):
        return None
    found = {name.strip(): value for name, value in pairs}
    found["healthy"] = str(sum(value == "Healthy" for _, value in pairs))
    return found


def servers(machines: list[Machine]) -> list[Machine]:
    return [machine for machine in machines if machine.name.startswith("server")]


def primary(machines: list[Machine]) -> Machine:
    """The one that says it is; exactly one does."""
    said = {machine.name: info(machine) for machine in servers(machines) if machine.running}
    found = [name for name, each in said.items() if each and each["Role"] == "primary"]
    assert len(found) == 1, said
    return next(machine for machine in machines if machine.name == found[0])


def serves(machines: list[Machine], healthy: int) -> Callable[[], str | Waiting]:
    """Whether one of these servers is a primary that reaches so many Engines."""

    def check() -> str | Waiting:
        said = {}
        for machine in machines:
            try:
                said[machine.name] = found = info(machine)
            except LabError as error:
                said[machine.name] = {"error": str(error)}
                continue
            if found and found["Role"] == "primary" and int(found["healthy"]) >= healthy:
                return machine.name
        return Waiting(json.dumps(said)[:1500])

    return check


def command(machine: Machine, through: Machine, words: str) -> str:
    """`docker WORDS` through the primary; with a stand-in, through the machine's own Engine."""
    if IS_REAL:
        return through.sh(
            f"{tls(through, port_numbers.CLASSIC_MANAGER_PORT)} {words}", timeout_s=60
        )
    return through.sh(f"{tls(machine, port_numbers.ENGINE_PORT)} {words}", timeout_s=60)


def run_on(machine: Machine, through: Machine, words: str) -> str:
    where = f"-e constraint:node=={machine.name} " if IS_REAL else ""
    return command(machine, through, f"run -d {where}{words}")


def run_both(some: Machine, other: Machine, leads: Machine) -> None:
    for machine, name in ((some, "web-one"), (other, "web-two")):
        words = f"--restart=always --name {name} --network spanning {cluster.BOX_IMAGE}"
        run_on(machine, leads, f"{words} httpd -f -p 8080")  # it stays, whatever else it does
        assert name in machine.sh("docker ps --format '{{.Names}}'"), "it runs where it was sent"


def reaches(some: Machine, other: Machine) -> bool | Waiting:
    """Whether each of the two containers gets an answer from the other, by its name."""
    for machine, own, far in ((some, "web-one", "web-two"), (other, "web-two", "web-one")):
        words = ("docker", "exec", own, "ping", "-c", "1", "-W", "2", far)
        got = machine.run(*words, check=False)
        if got.returncode:
            why = machine.sh(f"docker inspect -f '{{{{.State.Error}}}}' {own}", check=False)
            return Waiting(f"{own}: {got.stdout}{got.stderr}{why}")
    return True


def kv(machine: Machine, key: str) -> str:
    token = json.loads(machine.read(str(paths.CONSUL_TOKENS)))["token"]
    header = shlex.quote(f"X-Consul-Token: {token}")
    return f"curl -sf -H {header} http://127.0.0.1:8500/v1/kv/{key}"


def wait_blocked(machine: Machine) -> str:
    """Return the message of its agent, once that says that a human must act."""

    def blocked() -> str | Waiting:
        said = cluster.status(machine)
        message = str(said.get("sentence", "no word from the agent"))
        return message if said.get("state") == "blocked" else Waiting(message)

    return wait_until(blocked, 120, "the agent to say what blocks it")
