"""`diagnose` compares a node with its baseline, and names the change that has broken it.

The faults are reproduced from public reports. The owner undoes the change, and then follows the
fix, if there is one, to the letter and twice.
A disk that is away at a boot is in crashes/test_data_disk.py, damages by a generator in
test_random_changes.py.
"""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.faults.breaking_changes import (
    BREAKING_CHANGES,
    CONTAINERS,
    HOOK,
    IN_THE_GATE,
    KEYRING,
    BreakingChange,
    assert_named_and_undo,
    follow,
    furnish,
)
from tests.lab.faults.named.engine import merged
from tests.lab.observers.diagnosis import finding_with, paused, record_baseline, wait_healthy
from tests.lab.rig.host import run, wait_until
from tests.lab.rig.images import BOX_IMAGE
from tests.lab.rig.lab import Lab, Machine

ADDRESSES = {"server-w1": "10.10.6.81", "worker-w1": "10.10.6.82"}
RESTART_ENGINE = "systemctl reset-failed docker; systemctl restart docker"


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("source")


@pytest.fixture(scope="module")
def pair(lab: Lab, source: Path) -> Iterator[list[Machine]]:
    file = cluster.cluster_file(lab, servers=1, join=[ADDRESSES["server-w1"]])
    try:
        with cluster.ready(cluster.make(lab, file, ADDRESSES)) as machines:
            furnish(machines, source)
            yield machines
    finally:
        lab.dns()


@pytest.mark.parametrize(
    "change",
    [each for each in BREAKING_CHANGES if each.name not in IN_THE_GATE],
    ids=lambda change: change.name,
)
def test_the_change_that_broke_the_node_is_named(
    pair: list[Machine], change: BreakingChange
) -> None:
    assert_named_and_undo(pair[1], change)


def test_moby_15757_a_log_driver_whose_listener_is_gone_is_named(pair: list[Machine]) -> None:
    worker = pair[1]
    record_baseline(worker)
    worker.sh("systemd-run -q --unit=fluentd python3 -m http.server 24224")
    options = "{'log-driver': 'fluentd', 'log-opts': {}}"
    worker.sh(
        f"cp -a {paths.DAEMON_JSON} /root/; {merged(options)}; {RESTART_ENGINE}", timeout_s=90
    )
    try:
        record_baseline(worker)
        worker.sh(f"systemctl stop fluentd; {RESTART_ENGINE}", timeout_s=90)
        finding_with(worker, "use.logs", "fluentd.service", "24224", "refused")
    finally:
        worker.sh(f"cp -a /root/daemon.json {paths.DAEMON_JSON}; {RESTART_ENGINE}", timeout_s=90)


def test_caprover_619_a_drained_node_is_named_on_both_nodes(pair: list[Machine]) -> None:
    server, worker = pair
    for machine in pair:
        record_baseline(machine)
    server.sh(f"docker node update --availability drain {worker.name}")
    finding_with(worker, "use.aside", f"node {worker.name} gets no tasks", "drained", "since 20")
    follow(server, finding_with(server, "use.tasks", "pinned runs 0 of 1", "drained"))
    wait_healthy(worker, 60)


def test_a_worker_says_that_its_service_finds_no_node(pair: list[Machine]) -> None:
    server, worker = pair
    record_baseline(worker)
    server.sh("docker service update --detach --constraint-add node.labels.disk==ssd pinned")
    try:
        finding = finding_with(worker, "use.tasks", "service pinned ", "the reason is constraint")
        assert "disk==ssd" not in str(finding)
        finding_with(server, "use.tasks", "service pinned ", "node.labels.disk==ssd")
    finally:
        server.sh("docker service update --detach --constraint-rm node.labels.disk==ssd pinned")
    wait_healthy(worker, 90)


def test_a_worker_names_a_service_whose_tasks_it_rejects(pair: list[Machine]) -> None:
    server, worker = pair
    record_baseline(worker)
    update = "docker service update --detach --no-resolve-image --restart-delay 1s pinned --image"
    server.sh(f"{update} lab.invalid/gone:2")
    try:
        listed = "docker ps -aq --filter name=pinned | xargs -r docker rm"
        wait_until(lambda: not worker.sh(f"{listed} 2>&1", check=False), 60, "no container of it")
        finding_with(worker, "use.tasks", "service pinned ", "lab.invalid/gone:2")
    finally:
        server.sh(f"{update} {BOX_IMAGE}")
    wait_healthy(worker, 90)


def test_a_hook_is_tried_in_a_sandbox_and_is_not_blamed_for_that(pair: list[Machine]) -> None:
    worker = pair[1]
    record_baseline(worker)
    hooks = ("touch /tmp/hooked", "touch /etc/hooked", "systemctl stop docker")
    listed = " ".join(f'"{hook}";' for hook in hooks)
    worker.sh(f"echo 'APT::Update::Post-Invoke {{{listed}}};' >{HOOK}")
    try:
        wait_healthy(worker, 30)
        worker.sh("test ! -e /tmp/hooked && test ! -e /etc/hooked && systemctl is-active docker")
    finally:
        worker.sh(f"rm {HOOK}")


def test_pi_hole_1891_a_container_that_wants_port_53_is_named(pair: list[Machine]) -> None:
    worker = pair[1]
    record_baseline(worker)
    start = "docker rm -f hole; docker run -d --name hole --restart always -p {} " + BOX_IMAGE
    worker.sh(f"{start.format('53:53/udp')} sleep 9999", check=False)
    finding = finding_with(worker, "use.containers", "hole does not start", "169.254.53.53:53")
    assert "-p ADDRESS:53:53/udp" in finding["evidence"][-1]
    worker.sh(f"{start.format(f'{worker.address}:53:53/udp')} sleep 9999")
    wait_healthy(worker, 60)
    worker.sh("docker rm -f hole")


def test_moby_27343_a_log_that_was_deleted_and_is_still_open_is_named(pair: list[Machine]) -> None:
    worker = pair[1]
    record_baseline(worker)
    talk = f"sh -c 'yes {'x' * 999} | head -c 30000000; sleep 9999'"
    id_ = worker.sh(f"docker run -d --name talker --log-opt max-size=1g {BOX_IMAGE} {talk}").strip()
    log = f"{CONTAINERS}/{id_}/{id_}-json.log"
    worker.sh(f"until [ $(stat -c %s {log}) -gt 32000000 ]; do sleep 0.1; done; rm {log}")
    follow(worker, finding_with(worker, "host.disk.space", "deleted", "dockerd"))
    assert worker.sh("docker inspect -f '{{.State.Status}}' talker") == "running"
    worker.sh("docker rm -f talker")


def test_an_intended_change_is_a_note_that_is_always_shown(pair: list[Machine]) -> None:
    worker = pair[1]
    record_baseline(worker)
    worker.sh("docker stop -t 0 web")
    finding_with(worker, "use.aside", "--record-baseline")
    worker.sh("nodeagent changes --record-baseline", timeout_s=120)
    printed = worker.sh("nodeagent diagnose")
    assert printed.startswith("OK ")
    assert "container web was stopped by hand at 20" in printed
    worker.sh("docker start web")


def test_a_node_that_was_never_healthy_is_compared_with_a_peer(pair: list[Machine]) -> None:
    server, worker = pair
    record_baseline(worker)
    server.sh("nodeagent record-baseline", timeout_s=120)  # it passes the worker's digest on
    file = cluster.cluster_file(server.lab, servers=1, join=[server.address])
    [new] = cluster.make(server.lab, file, {"worker-w2": "10.10.6.83"})
    new.write("/etc/apt/sources.list", worker.read("/etc/apt/sources.list"))
    (new.root / KEYRING[1:]).write_bytes((worker.root / KEYRING[1:]).read_bytes())
    new.write("/etc/apt/apt.conf.d/proxy", 'Acquire::http::Proxy "http://10.10.0.1:3128";\n')
    with cluster.ready([new]):
        words = (
            "3128",
            f"unlike on {worker.name} when it was healthy",
            "/etc/apt/apt.conf.d/proxy",
        )
        finding_with(new, "use.packages", *words)
        new.write("/root/digest", worker.sh("nodeagent changes --digest"))
        new.sh(f"systemctl stop {paths.AGENT_UNIT} {paths.CONSUL_UNIT}")
        assert "/etc/apt/apt.conf.d/proxy is new" in new.sh("nodeagent changes --like /root/digest")
        new.sh(f"systemctl start {paths.AGENT_UNIT}; nodeagent leave", timeout_s=240)


RULE = "INPUT -p tcp --dport 9 -m comment --comment 'a b' -j DROP"
REVERT = "nodeagent changes --revert"
#: For each kind of change: what is said of it, the script that makes it, and one that undoes it.
KINDS = (
    ("-j DROP is new", f"iptables -I {RULE}", f"iptables -D {RULE}"),
    (
        "-j ACCEPT is gone",
        "iptables -D INPUT -p udp --dport 9 -j ACCEPT",
        "iptables -A INPUT -p udp --dport 9 -j ACCEPT",
    ),
    ("-P FORWARD", "iptables -t mangle -P FORWARD DROP", "iptables -t mangle -P FORWARD ACCEPT"),
    ("192.0.2.0/24", "ip route add blackhole 192.0.2.0/24", "ip route del blackhole 192.0.2.0/24"),
    (
        "route default",
        "ip route show default >/root/before; ip route del default",
        "ip route add $(cat /root/before)",
    ),
    ("routing rule", "ip rule add to 192.0.2.1 prohibit", "ip rule del to 192.0.2.1 prohibit"),
    (
        "address 192.0.2.1",
        "ip address add 192.0.2.1/32 dev host0",
        "ip address del 192.0.2.1/32 dev host0",
    ),
    (
        "neighbour 10.10.9.9",
        "ip neighbour add 10.10.9.9 lladdr 02:00:00:00:00:09 dev host0",
        "ip neighbour del 10.10.9.9 dev host0",
    ),
    (
        "link docker0: mtu",
        "ip link show docker0 | grep -o 'mtu [0-9]*' >/root/before; ip link set docker0 mtu 1300",
        "ip link set docker0 $(cat /root/before)",
    ),
    (
        "ip_local_port_range",
        "sysctl -n net.ipv4.ip_local_port_range >/root/before; "
        "sysctl -qw 'net.ipv4.ip_local_port_range=40000 50000'",
        'sysctl -qw "net.ipv4.ip_local_port_range=$(cat /root/before)"',
    ),
    (
        "mount /srv/data",
        "mount -o remount,noexec,ro /srv/data",
        "mount -o remount,exec,rw /srv/data",
    ),
    (
        "resolver of host0",
        "resolvectl dns host0 | cut -d: -f2- >/root/before; resolvectl dns host0 10.10.9.9",
        "resolvectl dns host0 $(cat /root/before)",
    ),
    ("systemd-logind", "systemctl stop systemd-logind", "systemctl start systemd-logind"),
    (
        ":81 is new",
        "systemd-run -q -u web python3 -m http.server 81; until curl -s 0:81; do :; done",
        "systemctl stop web",
    ),
    (
        "container web: pids",
        "docker update --pids-limit 99 web",
        "docker update --pids-limit 999 web",
    ),
    ("/etc/hosts was edited", "echo '10.10.9.9 a' >>/etc/hosts", f"{REVERT} /etc/hosts"),
    ("/etc/nsswitch.conf is gone", "rm /etc/nsswitch.conf", f"{REVERT} /etc/nsswitch.conf"),
    (
        "/etc/hosts has mode 600",
        "cp -a /etc/hosts /root/hosts; chmod 600 /etc/hosts; chown nobody /etc/hosts",
        "chmod --reference /root/hosts /etc/hosts; chown --reference /root/hosts /etc/hosts",
    ),
    (
        "/etc/resolv.conf is a file",
        "cp --remove-destination $(readlink -f /etc/resolv.conf) /etc/resolv.conf",
        f"{REVERT} /etc/resolv.conf; systemctl try-restart systemd-resolved",
    ),
)


def test_each_kind_of_change_is_listed_until_it_is_undone(pair: list[Machine]) -> None:
    worker = pair[1]
    worker.sh("iptables -A INPUT -p udp --dport 9 -j ACCEPT; docker update --pids-limit 999 web")
    record_baseline(worker)

    def changes() -> list[str]:
        [node] = json.loads(worker.sh("nodeagent changes --json", timeout_s=60))["nodes"]
        return [change["sentence"] for change in node["changes"]]

    with paused(worker):
        for words, script, undo in KINDS:
            worker.sh(script)
            assert words in "\n".join(changes())
            worker.sh(undo)
            assert changes() == [], words
    kept = worker.read(f"{paths.REVERTED_FILES}/etc/hosts.1")
    assert kept == f"{worker.read('/etc/hosts')}10.10.9.9 a\n"


def sign_with_an_expired_key(source: Path) -> Path:
    """Write `InRelease` beside the source, and return the key.

    It has expired before it signs: Debian 13's apt takes what a key has signed in its time.
    """
    with tempfile.TemporaryDirectory() as home:  # its name has to fit into that of a socket
        gpg = ("gpg", "--batch", f"--homedir={home}")
        then = (*gpg, "--faked-system-time=20200101T000000!")
        try:
            run(*then, "--passphrase=", "--quick-generate-key", "old", "ed25519", "sign", "never")
            run(*gpg, f"--output={source}/InRelease", "--clearsign", source / "Debian/Release")
            listed = run(*gpg, "--with-colons", "--list-keys").stdout
            fingerprint = listed.partition("fpr:::::::::")[2].partition(":")[0]
            later = "--faked-system-time=20200102T000000!"
            run(*gpg, later, "--quick-set-expire", fingerprint, "1d")
            run(*gpg, f"--output={source}/expired.gpg", "--export")
        finally:
            run("gpgconf", f"--homedir={home}", "--kill", "gpg-agent")
    return source / "expired.gpg"


def test_nvidia_docker_833_a_key_that_has_expired_is_named(
    pair: list[Machine], source: Path
) -> None:
    """Nothing has changed on the node, and nothing is said to have."""
    worker = pair[1]
    worker.sh(f"curl -sf {worker.lab.serve(sign_with_an_expired_key(source))} >>{KEYRING}")
    record_baseline(worker)
    (source / "Debian/InRelease").write_bytes((source / "InRelease").read_bytes())
    finding = finding_with(worker, "use.packages", "gets no updates", "xpired")
    assert not [line for line in finding["evidence"] if line.startswith("changed")]
