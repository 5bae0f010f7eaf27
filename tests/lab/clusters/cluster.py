"""A cluster of lab machines, made from user-data alone; what the tests and the demo share.

    data = cluster_file(lab)                        # the cluster file, as data
    machines = make(lab, data, {**SERVERS, **WORKERS})
    with ready(machines):                           # boots them, destroys them in the end
        swarm_nodes(machines[0])

The rest of the module looks at such machines: at what their agents report, at Consul and at the
Swarm; and it can have an agent run by a *driver*, a module of in_machine/ that counts or
interrupts what the agent does.
"""

from __future__ import annotations

import contextlib
import fcntl
import functools
import hashlib
import json
import os
import platform
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import yaml

from nodeagent.core import paths
from nodeagent.laptop import user_data as laptop_user_data
from nodeagent.machine.pki.local_pki import LocalPki
from nodeagent.spec import cluster_secrets, spec
from nodeagent.spec.keys import Cluster
from tests.lab.rig import images
from tests.lab.rig.flavours import FLAVOURS
from tests.lab.rig.host import LabError, Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine

PROJECT = Path(__file__).parents[3]
IN_MACHINE = PROJECT / "tests/lab/in_machine"
SERVERS = {f"server{number}": f"10.10.0.{10 + number}" for number in (1, 2, 3)}
WORKERS = {"worker1": "10.10.0.21"}
PAIR = {"server1": SERVERS["server1"], **WORKERS}
CONSUL_IMAGE = images.CONSUL_IMAGE
BOX_IMAGE = images.BOX_IMAGE
READY_TIMEOUT_S = 180


@functools.cache
def release() -> Path:
    """Build the self-contained file of this tree for this box's processor, and return its path.

    The streams of one run of pytest share one build. Raises `RuntimeError` if it fails.
    """
    run = os.environ.get("PYTEST_XDIST_TESTRUNUID")
    (PROJECT / "build").mkdir(exist_ok=True)
    with (PROJECT / "build/last-test-run").open("a+", encoding="utf-8") as last_run:
        fcntl.flock(last_run, fcntl.LOCK_EX)
        last_run.seek(0)
        if last_run.read() != run:
            _build_release()
            last_run.truncate(0)
            last_run.write(run or "")
    (file,) = (PROJECT / "dist").glob(f"nodeagent-*-{platform.machine()}.pyz")
    return file


def _build_release() -> None:
    build = subprocess.run(
        [sys.executable, "tools/build_release.py", platform.machine()],
        cwd=PROJECT,
        capture_output=True,
        text=True,
        timeout=900,
        check=False,
    )
    if build.returncode:
        raise RuntimeError(f"make dist failed:\n{build.stdout[-2000:]}{build.stderr[-4000:]}")


def digest(path: Path) -> str:
    """A file's SHA-256 in hexadecimal digits."""
    return hashlib.sha256(path.read_bytes()).hexdigest()


def cluster_file(lab: Lab, **changes: object) -> dict[str, Any]:
    """The cluster file of the lab's cluster, as data, with `changes` to its keys.

    Its machines get the agent and Consul from the lab's HTTP server.
    """
    program = release()
    consul = images.consul_archive()
    return {
        "cluster": "demo",
        "servers": 3,
        "address": "10.10.0.0/16",
        "join": list(SERVERS.values()),
        "datacenter": "lab",
        "consul": {
            "image": CONSUL_IMAGE,
            "archive": lab.serve(consul, "consul.tar"),
            "sha256": digest(consul),
        },
        "agent": {"url": lab.serve(program, "nodeagent.pyz"), "sha256": digest(program)},
        **changes,
    }


@functools.cache
def server_secrets() -> cluster_secrets.ServerSecrets:
    """The servers' keys, which all secured clusters of this process share."""
    return cluster_secrets.new(LocalPki(), time.time())


def user_data(cluster: Mapping[str, Any], role: spec.Role) -> str:
    """The user-data of a server or a worker, with its keys if the cluster is secured."""
    parsed = spec.parse(json.dumps(cluster), "cluster.yaml", Cluster)
    keys = None
    if parsed.is_secured:
        keys = laptop_user_data.secrets_text(
            parsed, role, server_secrets(), LocalPki(), time.time()
        )
    return laptop_user_data.render(parsed, role, keys)


def make(
    lab: Lab,
    cluster: Mapping[str, Any],
    machines: Mapping[str, str],
    layers: Iterable[Path] = (),
    flavour: str = "trixie",
    *,
    own_kernel: bool = False,
) -> list[Machine]:
    """Make machines, and return them switched off.

    `machines` has their addresses by name. Those whose names begin with "server" get the user-data
    of servers, all others that of workers.
    """
    layers = tuple(layers)
    return [
        lab.machine(
            name,
            flavour=flavour,
            address=address,
            user_data=user_data(cluster, "server" if name.startswith("server") else "worker"),
            layers=layers,
            own_kernel=own_kernel,
        )
        for name, address in machines.items()
    ]


def servers_of(machines: Mapping[str, str]) -> list[str]:
    """The addresses of the servers among machines (addresses by name), for `join` in the spec."""
    return [address for name, address in machines.items() if name.startswith("server")]


@contextlib.contextmanager
def ready(machines: list[Machine], timeout_s: float = READY_TIMEOUT_S) -> Iterator[list[Machine]]:
    """Boot these machines and wait until they are ready; destroy them in the end in any case."""
    try:
        for machine in machines:
            machine.boot()
        wait_ready(machines, timeout_s)
        assert_containers_work(machines)
        yield machines
    finally:
        for machine in machines:
            machine.destroy()


#: Runs the module beside it with the program's own modules. Where these are, the program's launcher
#: says, which is read when the driver runs: it may not be there when the driver is installed.
DRIVER = r"""#!/bin/sh
PYTHONPATH=$(sed -n "s/^sys\.path\.insert(0, '\(.*\)')$/\1/p" LAUNCHER)
export PYTHONPATH
exec python3 "$0.py" "$@"
"""


def install_driver(machine: Machine, command: str) -> None:
    """Install a module of in_machine/ in a machine, on or off, as a program.

    `command` is its path there; its last part names the module.
    """
    module = f"{Path(command).name}.py"
    machine.write(f"{command}.py", (IN_MACHINE / module).read_text("utf-8"))
    machine.write(command, DRIVER.replace("LAUNCHER", str(paths.LAUNCHER)), 0o755)


def drive(machine: Machine, command: str) -> None:
    """Have a machine's agent run by a driver from its next start on; `DRIVE_NO_MORE` undoes it.

    `command` is as for `install_driver`. The driver can write to /run/driver.
    """
    install_driver(machine, command)
    machine.write(
        "/etc/systemd/system/nodeagent.service.d/driver.conf",
        f"[Service]\nExecStart=\nExecStart={command}\nRuntimeDirectory=driver\n",
    )
    if machine.running:
        machine.sh("mkdir -p /run/driver && systemctl daemon-reload")


#: A script for a machine that gives it back its own agent, and starts that.
DRIVE_NO_MORE = """
systemctl stop nodeagent
rm -rf /run/driver /etc/systemd/system/nodeagent.service.d/driver.conf
systemctl daemon-reload
systemctl start nodeagent
"""


@contextlib.contextmanager
def shorter_waits(machines: Sequence[Machine], seconds: Mapping[str, float]) -> Iterator[None]:
    """Have the agents of these machines wait less long, for as long as the block lasts.

    `seconds` has values for constants of the program, named like `agent.start.READY_S`.
    """
    for machine in machines:
        machine.write("/srv/waits.json", json.dumps(seconds))
        drive(machine, "/srv/agent_with_short_waits")
    try:
        on_all(machines, "systemctl restart nodeagent")
        wait_ready(machines)
        yield
    finally:
        on_all(machines, DRIVE_NO_MORE)


def edit_spec(machine: Machine, **changes: object) -> None:
    """Give keys of a node's spec other values, and have its agent read them; None removes a key."""
    keys = {**yaml.safe_load(machine.read(str(paths.SPEC))), **changes}
    kept = {key: value for key, value in keys.items() if value is not None}
    machine.write(str(paths.SPEC), yaml.safe_dump(kept), 0o600)
    machine.run("systemctl", "restart", "nodeagent", timeout_s=60)


def wait_state(machine: Machine, state: str, words: str = "") -> dict[str, Any]:
    """Return the agent's status once it has this state, and these words in its message."""

    def reported() -> dict[str, Any] | Waiting:
        said = status(machine)
        is_it = said.get("state") == state and words in said["sentence"]
        return said if is_it else Waiting(said.get("sentence"))

    return wait_until(reported, READY_TIMEOUT_S, f"{machine.name} to be {state} {words}")


def on_all(machines: Sequence[Machine], script: str, nodes: int = 0) -> list[str]:
    """Run a shell script on all these machines at once, and return what it printed on each.

    Its $1 is the machine's address, its $2 the number of nodes in the cluster: `nodes`, or else the
    number of these machines.
    """

    def run_script(machine: Machine) -> str:
        arguments = f"set -- {machine.address} {nodes or len(machines)}\n"
        return machine.sh(arguments + script, timeout_s=240)

    with ThreadPoolExecutor(len(machines)) as pool:
        return list(pool.map(run_script, machines))


def native_on(*flavours: str) -> dict[str, object]:
    """Keys for the cluster file of machines of these flavours, so that they form a native Swarm."""
    is_default = all(FLAVOURS[name].swarm_mode == "native" for name in flavours)
    return {} if is_default else {"swarm": {"mode": "native"}}


def inside(machine: Machine, path: str) -> Path:
    """The path on the box of a file of a running machine; `LabError` if the machine is off.

    To read it takes no process in the machine. Conditions of `wait_until` read files ten times a
    second, and must not slow down what they wait for.
    """
    return Path(f"/proc/{machine.leader}/root{path}")


def status(machine: Machine) -> dict[str, Any]:
    """The agent's status.json; empty if the machine is off, or the agent has not written it yet."""
    return dict(json.loads(machine.peek("/run/nodeagent/status.json") or "{}"))


def is_alive(machine: Machine, pid: int) -> bool:
    """Whether a running machine has a process with this pid, as counted in the machine."""
    return machine.peek(f"/proc/{pid}/comm") is not None


def wait_ready(machines: Iterable[Machine], timeout_s: float = READY_TIMEOUT_S) -> None:
    """Return when every agent runs and reports that its node is ready.

    Raises `LabError` with what the agents of the others report, once `timeout_s` seconds have
    passed in which none has got further. How long all of it takes depends on the box's other work.
    """
    machines = list(machines)
    done: set[tuple[str, str]] = set()  # machines and their steps

    def is_each_ready() -> bool | Waiting:
        messages = {}
        for machine in machines:
            reported = status(machine)
            steps = reported.get("steps", {})
            done.update((machine.name, name) for name in steps if steps[name]["state"] == "done")
            # The file outlives an agent that was killed.
            if reported.get("state") != "ready" or not is_alive(machine, reported["pid"]):
                messages[machine.name] = reported.get("sentence", "no word from the agent")
        return Waiting(json.dumps(messages, indent=1)) if messages else True

    names = ", ".join(machine.name for machine in machines)
    if is_each_ready():  # which also notes where they stand
        return
    while True:
        done_before = len(done)
        try:
            wait_until(is_each_ready, timeout_s, f"{names} to be ready")
            return
        except LabError:
            if len(done) == done_before:
                raise


def assert_containers_work(machines: Iterable[Machine]) -> None:
    """Wait for the self-test of these ready nodes, unless their release has none."""
    for machine in machines:
        if "containers" in status(machine)["steps"]:
            result = json.loads(machine.sh("nodeagent self-test --json", timeout_s=240))
            assert not result["cause"], (machine.name, result)


def wait_images_noted(machine: Machine) -> None:
    """Return when its agent has seen the images that were loaded: it notes whose each one is."""

    def is_noted() -> bool | Waiting:
        plan = json.loads(machine.run("nodeagent", "plan", "--json", timeout_s=60).stdout)
        changes = plan["steps"]["room"]["changes"]
        return not changes or Waiting(changes)

    wait_until(is_noted, 90, f"{machine.name} to note its images")


def swarm(machine: Machine) -> dict[str, Any]:
    """The section `Swarm` of the machine's `docker info`."""
    output = machine.run("docker", "info", "--format", "{{json .Swarm}}").stdout
    return dict(json.loads(output))


def swarm_nodes(manager: Machine) -> dict[str, dict[str, str]]:
    """The rows of `docker node ls` by host name, of which none may be there twice."""
    output = manager.run("docker", "node", "ls", "--format", "{{json .}}").stdout
    rows = [json.loads(line) for line in output.splitlines()]
    assert len({row["Hostname"] for row in rows}) == len(rows), f"a node is listed twice: {rows}"
    return {row["Hostname"]: row for row in rows}


def ask_consul(machine: Machine, path: str, *curl_options: str) -> str:
    """Ask the machine's Consul with its agent's token, and return the body of the answer.

    `path` is relative to /v1/. Raises `LabError` for an HTTP status of 400 or more.
    """
    token = json.loads(machine.peek(str(paths.CONSUL_TOKENS)) or "{}")["token"]
    url = f"http://127.0.0.1:8500/v1/{path}"
    header = f"X-Consul-Token: {token}\n"
    return machine.run("curl", "-sSf", "-H", "@-", *curl_options, url, input=header).stdout


def consul_kv(machine: Machine, key: str) -> str:
    """The value of a key of the cluster in Consul, such as `swarm/state`."""
    return ask_consul(machine, f"kv/nodeagent/demo/{key}?raw")


def retire(machine: Machine) -> None:
    """Have a machine leave its cluster, which other tests go on using, and destroy it."""
    try:
        machine.run("nodeagent", "leave", timeout_s=120)
    finally:
        machine.destroy()


def consul_pid(machine: Machine) -> int:
    """The process of a machine's Consul; 0 while it does not run."""
    return int(machine.sh(f"systemctl show -P MainPID {paths.CONSUL_UNIT}"))
