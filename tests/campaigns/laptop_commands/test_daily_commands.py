"""Three servers and a worker, for which all is typed on the laptop. The tests run in order."""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Iterator

import pytest
import yaml

from nodeagent.core import paths
from tests.campaigns.recover.conftest import Owner, new_owner
from tests.lab.clusters import cluster
from tests.lab.observers import traffic
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab
from tests.lab.standins.terminal import type_in_terminal

pytestmark = pytest.mark.in_order

SERVERS = ("server1", "server2", "server3")
NODES = (*SERVERS, "worker1")
PING = "ping-0f3c9a51"  # the secret part of the heartbeat's address
STACK = f"""
version: "3.8"
services:
  db:
    image: {cluster.BOX_IMAGE}
    command: sleep 99999
    stop_grace_period: 0s
    volumes: [data:/data]
    deploy:
      endpoint_mode: dnsrr
      placement: {{constraints: [node.hostname==worker1]}}
volumes:
  data:
"""
IN_DB = "docker exec $(docker ps -q --filter name=shop_db)"
SHORT_WAITS = {"shared.records.heartbeat_records.INTERVAL_S": 10, "agent.loop.IDLE_INTERVAL_S": 8}


@pytest.fixture(scope="module")
def owner(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Owner]:
    home = tmp_path_factory.mktemp("laptop")
    with new_owner(lab, home) as made:
        (home / "machines.txt").write_text("\n".join(made.rent(*NODES)) + "\n")
        settings = {
            "consul": cluster.cluster_file(lab)["consul"],
            "backups": {"before": "test ! -e /root/fail"},
        }
        (home / "demo/cluster.yaml").write_text(yaml.safe_dump(settings))
        made.laptop.must("nodeagent bootstrap demo machines.txt --open")
        made["server1"].write("/root/stack.yaml", STACK)
        made["server1"].sh("docker stack deploy --resolve-image never -c /root/stack.yaml shop")
        traffic.wait_running(made["server1"], {"shop_db": 1})
        yield made


def test_exec_and_ssh_change_neither_arguments_nor_bytes(owner: Owner) -> None:
    laptop = owner.laptop
    words = r"""'two  words' "it's" '"$HOME" `id` \n *' '' -- --help"""
    expected = laptop.must(f"printf '[%s]' {words}")
    for verb in ("exec demo db", "exec demo shop_db.1", "ssh demo", "ssh demo worker1"):
        assert laptop.must(f"nodeagent {verb} -- printf '[%s]' {words}") == expected
        said = laptop.type(f"echo in | nodeagent {verb} -- sh -c 'cat; tty; exit 42'")
        assert said == "in\nnot a tty\nexit 42"

    laptop.must("head -c 100000000 /dev/urandom >sent")
    laptop.must("nodeagent exec demo db -- dd of=/data/dump status=none <sent")
    laptop.must("nodeagent exec demo db -- cat /data/dump >received && cmp sent received")
    digest = owner["worker1"].sh(f"{IN_DB} sha256sum /data/dump").split()[0]
    assert digest in laptop.must("sha256sum received; rm sent received")
    laptop.must("nodeagent exec demo db -- sh -c 'rm /data/dump; echo rows >/data/table'")


@pytest.mark.parametrize("verb", ["exec demo db", "ssh demo worker1"])
def test_a_shell_gets_the_terminal(owner: Owner, verb: str) -> None:
    ask = """sh -c 'printf "[y/N] "; read answer; echo "$answer $(stty size)"; exit 7'"""
    screen = type_in_terminal(owner.laptop, f"nodeagent {verb} -- {ask}", "typed")
    assert (screen.lines, screen.exit_code) == (["[y/N] typed", "typed 24 80"], 7)
    assert owner.laptop.type(f"echo 'echo in a shell; exit 3' | nodeagent {verb}").endswith(
        "in a shell\nexit 3"
    )


def test_the_verbs_for_a_node_are_relayed(owner: Owner) -> None:
    laptop = owner.laptop
    said = laptop.must("nodeagent pause demo slow disks")
    assert all(each.peek(str(paths.PAUSED)) is not None for each in owner.all)
    laptop.must(said.splitlines()[-2].partition(": ")[2])
    assert all(each.peek(str(paths.PAUSED)) is None for each in owner.all)
    laptop.must("nodeagent status demo --wait")
    assert "worker1" in laptop.must("nodeagent consul demo members")
    assert "worker1" in laptop.must("nodeagent timeline demo")
    assert json.loads(laptop.must("nodeagent services demo --json").removesuffix("exit 0"))
    old_keys = json.loads((laptop.home / "demo/secrets.json").read_text("utf-8"))
    said = laptop.must("nodeagent secrets rotate demo gossip")
    laptop.must(said.splitlines()[-2].partition(": ")[2])
    keys = json.loads((laptop.home / "demo/secrets.json").read_text("utf-8"))
    assert keys == json.loads(owner["server2"].read(str(paths.SECRETS))) != old_keys


def test_consuls_output_and_files_are_on_the_laptop(owner: Owner) -> None:
    laptop = owner.laptop
    # The followers of Consul 1.8 fail to forward a snapshot.
    peers = laptop.must("nodeagent consul demo operator raft list-peers")
    [leader] = re.findall(r"(?m)^(\S+) .* leader ", peers)
    consul = f"nodeagent consul demo --node {leader}"
    value = bytes(range(256)) * 400
    (laptop.home / "value").write_bytes(value)
    laptop.must(f"{consul} kv put large @value && {consul} kv export large > large.json")
    [entry] = json.loads((laptop.home / "large.json").read_bytes())
    assert base64.b64decode(entry["value"]) == value

    laptop.must(f"{consul} snapshot save consul.snap")
    assert (laptop.home / "consul.snap").stat().st_mode & 0o777 == 0o600
    for machine in owner.all:
        assert not machine.sh("find /root /home /tmp -name consul.snap -o -name snapshot")
    assert "Index" in laptop.must(f"{consul} snapshot inspect consul.snap")
    laptop.must(f"{consul} kv delete large && {consul} snapshot restore consul.snap")
    laptop.must(f"{consul} kv export large | cmp - large.json && {consul} kv delete large")
    laptop.must("nodeagent status demo --wait")


def test_all_nodes_are_rebooted_under_a_client(owner: Owner) -> None:
    server, laptop = owner["server1"], owner.laptop
    owner.rent("client9")  # it joins the Swarm without nodeagent, and so is not rebooted
    client = owner["client9"]
    token = server.sh("docker swarm join-token -q worker")
    join = f"--token {token} --advertise-addr {client.address} {server.address}:2377"
    client.sh(f"docker swarm join {join}", timeout_s=60)
    traffic.make_network(server, client)
    server.sh("docker node update --availability=pause client9")
    traffic.create(server, "one")
    traffic.start_client(client, "one")
    boot_ids = {name: owner[name].sh(f"cat {paths.BOOT_ID}") for name in NODES}

    server.sh("docker service update -d --constraint-rm node.hostname==worker1 shop_db")
    refusal = laptop.type("nodeagent reboot demo")
    assert refusal.endswith("exit 3")
    assert "shop_db has data on worker1" in refusal
    assert boot_ids == {name: owner[name].sh(f"cat {paths.BOOT_ID}") for name in NODES}
    [pin] = re.findall(r"docker service update .*", refusal)
    laptop.must(f"nodeagent ssh demo -- {pin}")

    with traffic.counting(client) as answers:
        said = laptop.must("time nodeagent reboot demo")
    print(answers)
    assert "one at a time: worker1, " in said
    assert all(boot_ids[name] != owner[name].sh(f"cat {paths.BOOT_ID}") for name in NODES)
    assert answers.asked["one"] > 100
    assert not answers.failed, answers.failed
    assert laptop.must("nodeagent exec demo db -- cat /data/table") == "rows\nexit 0"
    client.sh("systemctl stop client; docker rm -f client; docker swarm leave")
    owner.destroy("client9")
    server.sh("docker service rm one; docker node rm -f client9")
    assert {each["Availability"] for each in cluster.swarm_nodes(server).values()} == {"Active"}


def test_the_command_after_a_stopped_reboot_works(owner: Owner) -> None:
    laptop, worker = owner.laptop, owner["worker1"]
    laptop.must("nodeagent exec demo db -- sh -c 'echo rows >/data/table'")
    # `reboot` releases the lock of a node that is ready just after the timeout.
    delay = "/etc/systemd/system/docker.service.d/late.conf"
    worker.write(delay, "[Service]\nExecStartPre=sh -c 'until [ -e /run/go ]; do sleep 1; done'\n")
    worker.sh("systemctl daemon-reload")
    said = laptop.type("nodeagent reboot demo worker1 --timeout 1")
    worker.sh(f"touch /run/go; rm {delay}; systemctl daemon-reload")
    assert "keeps the maintenance lock" in said
    assert not said.endswith("exit 0")
    [again] = re.findall(r"nodeagent reboot demo.*", said)
    wait_until(
        lambda: laptop.type("nodeagent status demo").endswith("exit 0"), 180, "its boot", pause_s=5
    )
    assert "worker1 is out of service" in laptop.must("nodeagent status demo")
    assert "worker1: reboot" not in laptop.must(again)
    assert laptop.must("nodeagent exec demo db -- cat /data/table") == "rows\nexit 0"


def test_the_advice_for_autolock_works(owner: Owner) -> None:
    laptop, server = owner.laptop, owner["server3"]
    key = server.sh("docker swarm update --autolock >/dev/null; docker swarm unlock-key -q")
    boot_id = server.sh(f"cat {paths.BOOT_ID}")
    said = " ".join(laptop.type("nodeagent reboot demo server3").split())
    assert said.endswith("exit 3")
    [log_in] = re.findall(r"nodeagent ssh demo server3", said)
    laptop.type(f"echo reboot | {log_in}")

    def is_unlocked() -> bool:
        return laptop.type(f"echo {key} | {log_in} -- docker swarm unlock").endswith("exit 0")

    wait_until(is_unlocked, 180, "server3 to be unlocked", pause_s=5)
    laptop.must("nodeagent status demo --wait")
    assert server.sh(f"cat {paths.BOOT_ID}") != boot_id
    server.sh("docker swarm update --autolock=false")


def calls(lab: Lab) -> list[str]:
    """The addresses from which the lab's web server has got the heartbeat's requests."""
    return re.findall(rf"(?m)^(\S+) .*GET /{PING} ", lab.log_of("http"))


def wait_heartbeat(owner: Owner, words: str) -> None:
    def is_said() -> bool | Waiting:
        said = " ".join(owner.laptop.type("nodeagent status demo").split())
        return re.search(f"Heartbeat: [^:]*{words}", said) is not None or Waiting(said)

    wait_until(is_said, 240, f"status to say {words!r}", pause_s=5)


def wait_next_call(lab: Lab) -> str:
    before = len(calls(lab))
    return wait_until(lambda: calls(lab)[before:], 300, "a call", pause_s=1)[-1]


def assert_silent_during_two_checks(owner: Owner) -> None:
    before, records = calls(owner.lab), set()

    def has_checked_twice() -> bool:
        records.add(owner["server2"].read(str(paths.HEARTBEAT)))
        return len(records) > 2

    wait_until(has_checked_twice, 120, "two checks", pause_s=1)
    assert calls(owner.lab) == before


def test_the_heartbeat_is_called_only_while_all_is_well(owner: Owner) -> None:
    lab, laptop = owner.lab, owner.laptop
    (lab.http_root / PING).write_text("OK")
    (laptop.home / "demo/heartbeat.url").write_text(f"{lab.url}/{PING}\n")
    servers = [owner[name] for name in SERVERS]
    with cluster.shorter_waits(servers, SHORT_WAITS):
        assert PING not in laptop.must("nodeagent push demo")
        assert "nothing to change" in laptop.must("nodeagent push demo")
        wait_heartbeat(owner, "last called .* by server1")
        assert "heartbeat.url" not in laptop.must("cd demo; git init -q; git add .; git ls-files")
        search = f"nodeagent diagnose --bundle - --with-logs; journalctl -b; cat {paths.HEARTBEAT}"
        assert PING not in owner["server1"].sh(search, check=False, timeout_s=120)
        search = f"nodeagent consul kv get -recurse nodeagent/; grep -r {PING} /etc {paths.STATE}"
        assert PING not in owner["worker1"].sh(search, check=False, timeout_s=120)

        cluster.on_all(servers, "touch /root/fail")
        assert not laptop.type("nodeagent backup demo --now").endswith("exit 0")
        wait_heartbeat(owner, "because the backups fail .backups.before has failed")
        assert_silent_during_two_checks(owner)
        cluster.on_all(servers, "rm /root/fail")
        laptop.must("nodeagent backup demo --now")
        wait_next_call(lab)

        owner["worker1"].power_off(180)
        wait_heartbeat(owner, "because worker1 is not ready")
        said = laptop.type("nodeagent exec demo db -- true")
        assert said.endswith("exit 3")
        assert "worker1" in said
        assert_silent_during_two_checks(owner)
        owner["worker1"].boot()
        wait_next_call(lab)

        for server in servers[1:]:
            server.kill()
        is_leaderless = "! nodeagent consul kv get owner 2>&1 | grep -q 'No key'"
        wait_until(
            lambda: servers[0].run("sh", "-c", is_leaderless, check=False).returncode == 0,
            60,
            "no leader",
        )
        before = calls(lab)
        assert servers[0].run("nodeagent", "heartbeat-here", check=False, timeout_s=120).returncode
        assert calls(lab) == before
        for server in servers[1:]:
            server.boot()
        assert wait_next_call(lab)

        servers.remove(owner["server1"])
        owner.destroy("server1")
        wait_heartbeat(owner, "because server1 is not ready")
        owner.rent("server1")
        laptop.must("nodeagent add demo server1 192.0.2.11 --replace --open")
        assert wait_next_call(lab)
        print(laptop.must("nodeagent status demo --wait"))
