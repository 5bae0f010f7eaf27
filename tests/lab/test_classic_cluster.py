"""Classic Swarm on real machines, from user-data alone: three servers and two workers.

With `NODEAGENT_LAB_SWARM` the managers are the real Swarm 1.2.9; without, the lab's stand-in, which
passes no containers on: those then go through the Engines' own ports.
"""

from __future__ import annotations

import json
import shlex
import statistics
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from nodeagent import paths
from nodeagent.machine.adapters.pki import LocalPki
from nodeagent.spec import secrets
from nodeagent.steps.classic.membership import LEADER, LOCK_TTL_S, MANAGER
from tests.lab import classic as by_hand
from tests.lab import cluster, compose, images, native, versions
from tests.lab.flavours import FLAVOURS
from tests.lab.host import LabError, Waiting, run, wait_until
from tests.lab.lab import Lab, Machine
from tests.lab.test_services import passing, wait_listed

NODES = {
    "server-a": "10.10.0.71",
    "server-b": "10.10.0.72",
    "server-c": "10.10.0.73",
    "worker-a": "10.10.0.81",
    "worker-b": "10.10.0.82",
}
IS_REAL = versions.swarm() is not None
SYSTEM = f"docker -H unix://{paths.SYSTEM_ENGINE_SOCKET}"
ROUNDS = 2
MOST_OF_FLOOR = 5.0  # a gate against a slip; the figures are printed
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


@pytest.fixture(scope="module")
def five(lab: Lab) -> Iterator[list[Machine]]:
    file = classic_file(lab, join=cluster.servers_of(NODES))
    print(f"\nmanagers: {'Swarm 1.2.9' if IS_REAL else 'a stand-in for Swarm'}")
    with cluster.ready(cluster.make(lab, file, NODES, flavour="classic")) as machines:
        yield machines


def tls(machine: Machine, port: int) -> str:
    """The docker command on a server, for a port anywhere, with that server's certificate."""
    pem = paths.ENGINE_CERTIFICATE
    keys = f"--tlsverify --tlscacert {paths.ENGINE_AUTHORITIES} --tlscert {pem} --tlskey {pem}"
    return f"docker {keys} -H tcp://{machine.address}:{port}"


def info(machine: Machine, by: Machine | None = None) -> dict[str, str] | None:
    """What the manager there says of itself, asked by a server; None when it says nothing."""
    words = tls(machine, paths.CLASSIC_MANAGER_PORT)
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
        return through.sh(f"{tls(through, paths.CLASSIC_MANAGER_PORT)} {words}", timeout_s=60)
    return through.sh(f"{tls(machine, paths.ENGINE_PORT)} {words}", timeout_s=60)


def run_on(machine: Machine, through: Machine, words: str) -> str:
    where = f"-e constraint:node=={machine.name} " if IS_REAL else ""
    return command(machine, through, f"run -d {where}{words}")


def test_all_nodes_are_healthy_to_every_manager(five: list[Machine]) -> None:
    roles = []
    for machine in servers(five):
        said = info(machine)
        assert said is not None
        assert (said["Nodes"], said["healthy"]) == ("5", "5")
        roles.append(said["Role"])
    assert sorted(roles) == ["primary", "replica", "replica"]
    for machine in five:
        assert int(machine.sh(STARTS)) <= 2, "at boot, and once with its options"
        options = json.loads(machine.read(str(paths.DAEMON_JSON)))
        assert options["cluster-store"] == "consul://127.0.0.1:8500"
        assert machine.read(str(paths.SWARM_MODE)) == "classic\n"
        # What the kernel shows to anybody, and what everybody can read.
        machine.sh(f"cut -d= -f2 {paths.ENGINE_ENVIRONMENT} >/run/token; chmod 600 /run/token")
        found = "grep -rlFf /run/token /etc /run/systemd /proc/*/cmdline 2>/dev/null || true"
        assert machine.sh(found).split() == [str(paths.ENGINE_ENVIRONMENT)]
        assert machine.sh(f"stat -c %a {paths.ENGINE_ENVIRONMENT}") == "600"


def test_clients_find_the_primary_by_srv(five: list[Machine]) -> None:
    leads = primary(five)

    def found() -> bool | Waiting:
        said = five[-1].sh("dig +short SRV primary.swarm-manager.service.consul")
        answers = [line.split() for line in said.splitlines()]
        is_it = [each[2] for each in answers] == [str(paths.CLASSIC_MANAGER_PORT)]
        return True if is_it and answers[0][3].startswith(f"{leads.name}.") else Waiting(said)

    wait_until(found, 30, "the SRV record of the primary")


def test_containers_of_an_overlay_reach_each_other_by_name(five: list[Machine]) -> None:
    leads = primary(five)
    box = leads.lab.serve(images.box_archive(), "box.tar")
    for machine in five:
        machine.sh(f"curl -sf {box} | docker load -q", timeout_s=60)
    some, other = five[1], five[4]
    command(some, leads, "network create -d overlay spanning")
    run_both(some, other, leads)
    if not IS_REAL:
        print("no container was started through a manager: the stand-in passes none on")
    wait_until(lambda: reaches(some, other), 30, "the containers to reach each other")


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


def test_engines_that_started_in_two_groups_know_each_other(five: list[Machine]) -> None:
    """Each joins one other, any that answers: a firewall makes here what chance does elsewhere."""
    some, other = five[1], five[4]
    leads = primary(five)
    cluster.on_all([some, other], "docker rm -f web-one web-two 2>/dev/null || true")
    cluster.on_all(five, "systemctl stop nodeagent")
    groups = five[:3], five[3:]

    def part(action: str) -> None:
        for group, strangers in (groups, groups[::-1]):
            sources = ",".join(machine.address for machine in strangers)
            port = f"-p tcp --dport {paths.ENGINE_GOSSIP_PORT}"
            cluster.on_all(group, f"iptables {action} INPUT {port} -s {sources} -j REJECT")

    part("-I")
    cluster.on_all(five, "systemctl restart docker")
    part("-D")
    run_both(some, other, leads)
    assert reaches(some, other) is not True
    cluster.on_all(five, "systemctl start nodeagent")
    wait_until(lambda: reaches(some, other), 60, "the containers to reach each other")


def test_what_compose_starts_is_in_consul(five: list[Machine], tmp_path: Path) -> None:
    """Through the primary; with a stand-in, through a worker's own Engine."""
    leads, worker = primary(five), five[4]
    engine = {"DOCKER_HOST": f"unix:///proc/{worker.leader}/root/run/docker.sock"}
    if IS_REAL:
        for name, path in {
            "ca": paths.ENGINE_AUTHORITIES,
            "cert": paths.ENGINE_CERTIFICATE,
            "key": paths.ENGINE_CERTIFICATE,
        }.items():
            (tmp_path / f"{name}.pem").write_text(leads.read(str(path)), "utf-8")
        engine = {
            "DOCKER_HOST": f"tcp://{leads.address}:{paths.CLASSIC_MANAGER_PORT}",
            "DOCKER_TLS_VERIFY": "1",
            "DOCKER_CERT_PATH": str(tmp_path),
        }
    with compose.up(leads.lab, tmp_path, engine):
        runs_on = [machine for machine in five if "shop" in machine.sh("docker ps")]
        places = [f"{machine.address}:{compose.PORT}" for machine in runs_on]
        assert len(places) == 1
        wait_listed(leads, passing("shop", *places))
    wait_listed(leads, {})


def test_a_firewall_between_the_containers_is_named(five: list[Machine]) -> None:
    """Of which no node sees anything but by asking from container to container."""
    some, other = five[1], five[4]
    ask = ("nodeagent", "diagnose", "--only", "swarm")
    parted = f"containers here and on {other.address} do not reach each other: VXLAN (UDP 4789)"

    def named() -> bool | Waiting:
        said = some.run(*ask, check=False).stdout
        return parted in " ".join(said.split()) or Waiting(said)

    assert some.run(*ask, "--deep").stdout.startswith("OK ")
    rule = "PREROUTING -p udp --dport 4789 -j DROP"
    other.sh(f"iptables -t raw -I {rule}")
    try:
        assert reaches(some, other) is not True
        wait_until(named, 60, "the node to have settled, and to name it")
    finally:
        other.sh(f"iptables -t raw -D {rule}")


def test_strangers_get_nothing_from_any_port(five: list[Machine]) -> None:
    """None, another cluster's, the certificate all workers share, a worker's own Engine's."""
    worker = five[4]
    now, pki = time.time(), LocalPki()
    foreign = secrets.new(pki, now)
    [(seed, authority)] = secrets.engine_authorities(foreign, pki)
    others = pki.issue(seed, authority, ("server-a",), 3600, now, (five[0].address,)).reveal()
    shared = worker.read(str(paths.CONSUL_CERTIFICATE))
    own = worker.read(str(paths.ENGINE_CERTIFICATE))
    good = five[0].read(str(paths.ENGINE_CERTIFICATE))
    ports = [(machine, paths.ENGINE_PORT) for machine in five]
    ports += [(machine, paths.CLASSIC_MANAGER_PORT) for machine in servers(five)]
    for machine, port in ports:
        at = f"{machine.address}:{port}"
        answers = {"plain": ask(worker, f"http://{at}/info")}
        for name, pem in {
            "none": "",
            "another cluster's": others,
            "the workers'": shared,
            "a worker's Engine's": own,
            "a server's": good,
        }.items():
            answers[name] = ask(worker, f"https://{at}/info", pem)
        right = answers.pop("a server's")
        assert '"ID"' in right, (at, right)
        for name, answer in answers.items():
            assert '"ID"' not in answer, (at, name, answer)


def ask(machine: Machine, url: str, pem: str = "") -> str:
    """What curl gets there with this certificate, whatever it thinks of the server's."""
    machine.write("/run/stranger.pem", pem, 0o600)
    certificate = ["--cert", "/run/stranger.pem"] if pem else []
    return machine.run("curl", "-sk", "-m", "5", *certificate, url, check=False).stdout


def test_a_killed_manager_machine_or_leader_is_succeeded(
    five: list[Machine], capsys: pytest.CaptureFixture[str]
) -> None:
    """Each time is that until a manager serves again; the lock's own end takes up to 20 s more."""
    told = {}

    def timed(what: str, kill: Callable[[], object], among: list[Machine], healthy: int) -> None:
        kill()
        began = time.monotonic()
        wait_until(serves(among, healthy), 120, f"a manager to serve after: {what}")
        told[what] = time.monotonic() - began

    leads = primary(five)
    timed(
        "the primary's process killed",
        lambda: leads.sh(f"{SYSTEM} kill -s KILL {MANAGER}"),
        servers(five),
        5,
    )
    # Without the agents it took 19.1 s, until the dead one's lock had ended by itself.
    assert f"release {LEADER}" in leads.journal("nodeagent")
    cluster.wait_ready(five)
    leads = primary(five)
    others = [machine for machine in servers(five) if machine is not leads]
    timed("its whole machine killed", leads.kill, others, 4)
    leads.boot()
    cluster.wait_ready(five)
    consul = consul_leader(five)
    timed(
        "Consul's leader killed",
        lambda: consul.sh(f"{SYSTEM} kill -s KILL consul"),
        servers(five),
        5,
    )
    cluster.wait_ready(five)

    def all_off() -> None:
        for machine in five:
            machine.kill()
        for machine in five:
            machine.boot()

    timed("all machines switched off, from switching on", all_off, servers(five), 5)
    cluster.wait_ready(five)
    assert primary(five)
    with capsys.disabled():
        print("\nuntil a manager serves again:")
        for what, seconds in told.items():
            print(f"  {what}: {seconds:.1f} s")
    assert told["its whole machine killed"] < LOCK_TTL_S


def consul_leader(machines: list[Machine]) -> Machine:
    said = machines[0].sh("curl -sf http://127.0.0.1:8500/v1/status/leader")
    return next(machine for machine in machines if machine.address in said)


def test_containers_of_an_overlay_run_again_after_all_lost_power(
    five: list[Machine], capsys: pytest.CaptureFixture[str]
) -> None:
    """Their network is in a Consul that starts beside their Engines."""
    some, other = five[1], five[4]
    for machine in five:
        machine.kill()
    for machine in five:
        machine.boot()
    began = time.monotonic()

    def run_again() -> bool | Waiting:
        try:
            return reaches(some, other)
        except LabError as error:
            return Waiting(str(error))

    wait_until(run_again, 300, "the containers to reach each other again")
    seconds = time.monotonic() - began
    cluster.wait_ready(five)
    with capsys.disabled():
        print(f"\ncontainers reach each other by name {seconds:.1f} s after power came back")
    starts = {machine.name: int(machine.sh(STARTS)) for machine in five}
    assert max(starts.values()) <= 2, starts
    with capsys.disabled():
        again = sum(starts.values()) - len(five)
        print(f"Engines that had to be started again because 20.10 had lost a network: {again}")


def test_a_primary_that_was_stopped_and_goes_on_leads_no_more(five: list[Machine]) -> None:
    leads = primary(five)
    pid = leads.sh(f"{SYSTEM} inspect -f '{{{{.State.Pid}}}}' {MANAGER}").strip()
    leads.sh(f"kill -STOP {pid}")
    others = [machine for machine in servers(five) if machine is not leads]
    name = wait_until(serves(others, 4), 60, "another primary")
    leads.run("kill", "-CONT", pid, check=False)
    cluster.wait_ready(five)
    holder = leads.sh(f"{kv(leads, LEADER)}?raw")
    assert holder == f"{primary(five).address}:{paths.CLASSIC_MANAGER_PORT}", name


def test_an_engine_waits_for_a_quorum_and_not_for_ever(five: list[Machine]) -> None:
    """One machine gets its power back before all others: its Engine comes up without its store."""
    some, other = five[1], five[4]
    for machine in five:
        machine.kill()
    other.boot()
    other.wait_booted(timeout_s=240)

    def runs() -> bool | Waiting:
        said = other.run("docker", "ps", "--format", "{{.Names}}", check=False, timeout_s=10)
        return True if said.returncode == 0 else Waiting(said.stderr)

    wait_until(runs, 240, "the Engine to run without a quorum")
    assert "starts without its store" in other.sh("journalctl -b -u docker.service -o cat")
    for machine in five:
        if machine is not other:
            machine.boot()
    cluster.wait_ready(five)
    wait_until(lambda: reaches(some, other), 30, "the containers to reach each other again")
    assert int(other.sh(STARTS)) in (2, 3), "without its store, and in its turn; and for 20.10"


def kv(machine: Machine, key: str) -> str:
    token = json.loads(machine.read(str(paths.CONSUL_TOKENS)))["token"]
    header = shlex.quote(f"X-Consul-Token: {token}")
    return f"curl -sf -H {header} http://127.0.0.1:8500/v1/kv/{key}"


def agents_s(machines: list[Machine]) -> float:
    """Seconds from `systemctl start` to the last node's state ready, on prepared machines."""
    by_hand.forget(machines)
    seconds = native.agents_s(machines)
    for machine in machines:
        starts = machine.sh("journalctl -b -u docker.service -o cat")
        assert starts.count("Started docker.service") == 1, "started, and not restarted"
    return seconds


def test_time_to_ready_beside_the_floor_and_the_article(
    five: list[Machine], capsys: pytest.CaptureFixture[str]
) -> None:
    for machine in five:
        machine.sh("docker rm -fv $(docker ps -aq) >/dev/null 2>&1 || true", timeout_s=60)
        machine.run("docker", "network", "rm", "spanning", check=False)
    times = {"agents": [agents_s(five) for _ in range(ROUNDS)]}
    by_hand.prepare(five)
    times["floor"] = []
    for _ in range(ROUNDS):
        by_hand.reset(five)
        times["floor"].append(by_hand.floor_s(five))
    by_hand.reset(five)
    times["article, quicker heartbeats"] = [by_hand.article_s(five, quick_heartbeats=True)]
    by_hand.reset(five)
    times["article"] = [by_hand.article_s(five)]  # it takes a minute, and never less
    median = {name: statistics.median(each) for name, each in times.items()}
    with capsys.disabled():
        print(f"\ntime to ready of five nodes, Engines of 20.10.5 ({ROUNDS} rounds each):")
        for name, each in times.items():
            print(f"  {name} {median[name]:.2f} s ({min(each):.2f} to {max(each):.2f})")
        print(f"  agents / floor {median['agents'] / median['floor']:.2f}", end=", ")
        print(f"article / agents {median['article'] / median['agents']:.2f}")
    assert median["agents"] < median["article"]
    assert median["agents"] / median["floor"] < MOST_OF_FLOOR


@pytest.fixture
def one(lab: Lab, request: pytest.FixtureRequest) -> Iterator[Machine]:
    """A cluster of one server, on a flavour and with a mode as asked for."""
    flavour, mode = request.param
    file = classic_file(lab, cluster="single", servers=1, join=[])
    file["swarm"] = {**file["swarm"], "mode": mode}
    [machine] = cluster.make(lab, file, {"server-one": "10.10.0.91"}, flavour=flavour)
    try:
        machine.boot()
        yield machine
    finally:
        machine.destroy()


def wait_blocked(machine: Machine) -> str:
    """Return the sentence of its agent, once that says that a human must act."""

    def blocked() -> str | Waiting:
        said = cluster.status(machine)
        sentence = str(said.get("sentence", "no word from the agent"))
        return sentence if said.get("state") == "blocked" else Waiting(sentence)

    return wait_until(blocked, 120, "the agent to say what blocks it")


@pytest.mark.parametrize("one", [("bookworm", "auto")], indirect=True)
def test_an_engine_that_lies_about_its_version_becomes_native(one: Machine) -> None:
    cluster.wait_ready([one])
    assert one.read(str(paths.SWARM_MODE)) == "native\n"
    assert one.sh("docker info -f '{{.Swarm.LocalNodeState}}'") == "active"


@pytest.mark.parametrize("one", [("bookworm", "classic")], indirect=True)
def test_classic_in_words_is_refused_to_it_and_it_runs(one: Machine) -> None:
    sentence = wait_blocked(one)
    assert "this build of Docker Engine 20.10.24" in sentence
    assert "has no Consul in it" in sentence
    assert one.sh("docker info -f '{{.ServerVersion}}'").startswith("20.10.24")
    assert "cluster-store" not in one.read(str(paths.DAEMON_JSON))
    assert cluster.status(one)["steps"]["engine"]["state"] == "done"


@pytest.mark.parametrize("one", [("classic", "auto")], indirect=True)
def test_an_engine_upgraded_past_20_10_comes_up_and_the_node_says_what_it_can_be(
    one: Machine,
) -> None:
    """The whole system under the machine becomes Debian 13, as after an upgrade and a reboot."""
    cluster.wait_ready([one])
    assert "cluster-store" in one.read(str(paths.DAEMON_JSON))
    one.power_off()
    run("umount", one.root, timeout_s=30)
    one.flavour = "trixie"
    one.boot()

    sentence = wait_blocked(one)
    engine = FLAVOURS["trixie"].engine
    assert f"cluster-store was removed in Docker Engine 23.0 and this is {engine}" in sentence
    assert "swarm.mode: native" in sentence
    assert one.sh("docker info -f '{{.ServerVersion}}'").startswith(engine)
    assert "Failed" not in one.sh("journalctl -b -u docker.service -o cat --no-pager")
    assert "cluster-store" not in one.read(str(paths.DAEMON_JSON))
    # And on to what it can be.
    spec = yaml.safe_load(one.read(str(paths.SPEC)))
    spec["swarm"]["mode"] = "native"
    one.write(str(paths.SPEC), json.dumps(spec), 0o600)
    one.sh(f"{kv(one, 'nodeagent/single/worker/swarm-mode')} -X DELETE")
    cluster.wait_ready([one])
    assert one.sh("docker info -f '{{.Swarm.LocalNodeState}}'") == "active"
    assert one.run(
        "curl", "-sk", f"https://{one.address}:{paths.ENGINE_PORT}/", check=False
    ).returncode
