"""Clock, interfaces, routing rules and DNS: what the program relies on, asked of the real ones."""

from __future__ import annotations

import os
import re
import shlex
import socket
import threading
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import pytest

from nodeagent.agent.steps import guard
from nodeagent.core import paths
from nodeagent.core.errors import HostError, NoAnswer
from nodeagent.machine.clock import SystemClock
from nodeagent.machine.model import Interface, Rule
from nodeagent.machine.network.local_network import LocalNetwork
from nodeagent.machine.network.resolver import DnsResolver
from tests.contract.surroundings import Process, needs_root, own_network
from tests.lab.rig.host import LabError, run, wait_until

LONG_S = 60  # a wait that nothing but a wake ends in time


def test_a_wake_ends_a_wait() -> None:
    clock = SystemClock()
    began = clock.monotonic()
    threading.Timer(0.05, clock.wake).start()
    assert clock.wait(LONG_S)
    assert clock.monotonic() - began < LONG_S / 2


def test_a_wake_before_the_wait_is_not_lost_and_counts_once() -> None:
    clock = SystemClock()
    clock.wake()
    clock.wake()
    assert clock.wait(LONG_S)
    began = clock.monotonic()
    assert not clock.wait(0.01)
    assert clock.monotonic() - began >= 0.01


@pytest.mark.lab
@needs_root
def test_interfaces_are_listed_with_every_ipv4_address() -> None:
    with own_network():
        run("ip", "link", "add", "eth9", "type", "bridge")
        run("ip", "address", "add", "10.10.0.11/16", "dev", "eth9")
        run("ip", "address", "add", "10.19.0.5/20", "dev", "eth9")
        run("ip", "address", "add", "10.77.0.1/32", "dev", "eth9")
        run("ip", "address", "add", "fd00::1/64", "dev", "eth9")
        run("ip", "link", "set", "eth9", "up")
        run("ip", "link", "add", "eth8", "type", "bridge")
        found = LocalNetwork().interfaces()
    assert set(found) == {
        Interface("lo", "127.0.0.1/8"),
        Interface("eth9", "10.10.0.11/16"),
        Interface("eth9", "10.19.0.5/20"),
        Interface("eth9", "10.77.0.1/32"),
    }


def test_the_host_name_is_short() -> None:
    name = LocalNetwork().hostname()
    assert name
    assert "." not in name


def test_a_name_in_etc_hosts_resolves_without_dns(tmp_path: Path) -> None:
    """No DNS server is asked for it; there is none here."""
    (tmp_path / "resolv.conf").write_text("nameserver 127.0.0.2\n")
    found = DnsResolver(resolv_conf=str(tmp_path / "resolv.conf")).addresses("localhost")
    assert found == ("127.0.0.1",)


# -- routing rules

UNITS = Path(__file__).parents[2] / "systemd"


def commands(key: str, unit: str = paths.METADATA_BLOCK_UNIT) -> list[list[str]]:
    """What a unit runs, as systemd splits its lines (systemd.service(5))."""
    text = (UNITS / unit).read_text("utf-8").replace("\\\n", " ")
    lines = re.findall(rf"^{key}=-?(.*)$", text, re.MULTILINE)
    return [shlex.split(line.replace("$$", "$")) for line in lines]


def guard_environment() -> dict[str, str]:
    """What the guard's unit gives its commands."""
    text = (UNITS / paths.METADATA_BLOCK_UNIT).read_text("utf-8")
    pairs = re.findall(r'^Environment="(\w+)=(.*)"$', text, re.MULTILINE)
    return {**os.environ, **dict(pairs)}


@pytest.mark.lab
@needs_root
def test_the_guards_unit_puts_up_its_rules_once_and_takes_them_down() -> None:
    network = LocalNetwork()
    environment = guard_environment()

    def rules_of_ipv6() -> list[str]:
        return run("ip", "-6", "rule").stdout.splitlines()

    with own_network():
        before, before_of_ipv6 = network.rules(), rules_of_ipv6()
        assert before[0] == Rule(0, frozenset(), "lookup local")
        for _ in range(2):
            for words in commands("ExecStart"):
                run(*words, env=environment)
            assert len(rules_of_ipv6()) == len(before_of_ipv6) + 4
            found = network.rules()
            assert set(found) - set(before) == set(guard.ROUTING_RULES)
            assert len(found) == len(before) + len(guard.ROUTING_RULES), "none of them twice"
        for words in commands("ExecStop"):
            run(*words, env=environment)
        assert (network.rules(), rules_of_ipv6()) == (before, before_of_ipv6)


@pytest.mark.lab
@needs_root
@pytest.mark.parametrize(
    ("unit", "key", "link"),
    [
        (paths.SYSTEM_ENGINE_UNIT, "ExecStartPre", "nodeagent-sys mtu 1000 type bridge"),
        (
            *("nodeagent-dns.service", "ExecStart"),
            "nodeagent0 mtu 1000 type veth peer name nodeagent1 mtu 1000",
        ),
    ],
)
def test_a_units_interface_comes_up_without_ipv6(unit: str, key: str, link: str) -> None:
    """As under ipv6.disable=1: a link that is too narrow for IPv6 refuses the same word."""
    name = link.partition(" ")[0]
    with own_network():
        run("ip", "link", "add", *link.split())
        with pytest.raises(LabError):
            run("ip", "link", "set", name, "addrgenmode", "none")
        for words in commands(key, unit):
            run(*words)
        assert name in {each.name for each in LocalNetwork().interfaces()}


@pytest.mark.lab
@needs_root
def test_the_guards_unit_fails_when_the_kernel_refuses() -> None:
    [words] = commands("ExecStart")
    with own_network(), pytest.raises(LabError, match="Operation not permitted"):
        run("setpriv", "--bounding-set=-net_admin", *words, env=guard_environment())


@pytest.mark.lab
@needs_root
@pytest.mark.parametrize(
    "words",
    [
        "from 10.0.0.0/8 to 169.254.169.254 prohibit",
        "not to 169.254.169.254 prohibit",
        "to 169.254.169.254 fwmark 1 prohibit",
        "to 169.254.169.254 ipproto tcp dport 80 prohibit",
        "to 169.254.169.0/24 prohibit",
        "to 169.254.169.254 unreachable",
        "to 169.254.169.254 lookup 100",
    ],
)
def test_a_rule_that_is_not_quite_the_metadata_blocks_is_distinguished(words: str) -> None:
    with own_network():
        network = LocalNetwork()
        before = network.rules()
        assert network.rules() is before, "ip is not run again while nothing changes"
        run("ip", "rule", "add", "pref", "101", *words.split())
        [found] = set(network.rules()) - set(before)
    assert found.priority == 101
    assert found not in guard.ROUTING_RULES


@pytest.mark.lab
@needs_root
def test_a_watch_wakes_for_each_rule_that_goes_and_for_none_that_comes() -> None:
    wakes: list[None] = []
    stop = threading.Event()

    def watch() -> None:
        LocalNetwork().watch_rules(lambda: wakes.append(None), stop)

    with own_network():  # a thread begins where the one that starts it is
        thread = threading.Thread(target=watch, daemon=True)
        thread.start()
        wait_until(lambda: len(wakes) == 1, 10, "the watch to begin")
        for number in range(100, 105):
            run("ip", "rule", "add", "pref", str(number), "prohibit")
        run("ip", "rule", "delete", "pref", "100")
        wait_until(lambda: len(wakes) > 1, 10, "the watch to wake")
        stop.set()
        run("ip", "rule", "delete", "pref", "101")
        thread.join(10)
    assert not thread.is_alive()
    assert len(wakes) == 3


@pytest.mark.parametrize(
    "script", ["exit 1", "echo no", "echo '[{}]'", "echo 7", "echo '[7]'", "echo '[[]]'", None]
)
def test_an_ip_that_does_not_do_as_expected_is_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, script: str | None
) -> None:
    if script is not None:
        (tmp_path / "ip").write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / "ip").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(HostError, match="routing rules"):
        LocalNetwork().rules()


# -- DNS

NAMES: Mapping[str, Sequence[str]] = {
    "servers.example": ("10.0.0.1", "10.0.0.2"),
    "one.example": ("10.0.0.11",),
    "two.example": ("10.0.0.12", "10.0.0.11"),
}


@pytest.fixture(scope="module")
def resolver(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DnsResolver]:
    """A resolver with a DNS server of its own on 127.0.0.1, in a network of its own."""
    top = tmp_path_factory.mktemp("dns")
    hosts = "".join(f"{each} {name}\n" for name, all_ in NAMES.items() for each in all_)
    (top / "hosts").write_text(hosts)
    words = (
        "dnsmasq", "--keep-in-foreground", "--conf-file=/dev/null", "--user=root", "--pid-file=",
        "--listen-address=127.0.0.1", "--bind-interfaces", "--no-resolv", "--no-hosts",
        f"--addn-hosts={top}/hosts", "--address=/#/",
        "--srv-host=srv.example,one.example,8300", "--srv-host=srv.example,two.example,8300",
        "--srv-host=lost.example,none.example,8300",
    )  # fmt: skip
    conf = top / "resolv.conf"
    conf.write_text("nameserver 127.0.0.1\nsearch example\n")
    found = DnsResolver(resolv_conf=str(conf))
    with own_network(), Process(*words, log=top / "log") as process:

        def answers() -> bool:
            process.must_run()
            try:
                return bool(found.addresses("one.example"))
            except HostError:
                return False

        wait_until(answers, 10, "the DNS server")
        yield found


@pytest.mark.lab
@needs_root
@pytest.mark.parametrize(
    ("name", "wanted"),
    [
        ("servers.example", {"10.0.0.1", "10.0.0.2"}),
        ("srv.example", {"10.0.0.11", "10.0.0.12"}),
        ("SRV.example.", {"10.0.0.11", "10.0.0.12"}),
        ("lost.example", set()),
        ("unknown.example", set()),
        pytest.param("servers", {"10.0.0.1", "10.0.0.2"}, id="in-the-search-domain"),
        pytest.param("srv", {"10.0.0.11", "10.0.0.12"}, id="srv-in-the-search-domain"),
    ],
)
def test_a_name_stands_for_its_srv_targets_or_itself(
    resolver: DnsResolver, name: str, wanted: set[str]
) -> None:
    found = resolver.addresses(name)
    assert set(found) == wanted
    assert len(found) == len(wanted), "each once"


@pytest.mark.lab
@needs_root
def test_dns_that_does_not_answer_is_an_error(resolver: DnsResolver, tmp_path: Path) -> None:
    # Nothing listens on 127.0.0.2, nor on Consul's port.
    (tmp_path / "resolv.conf").write_text("nameserver 127.0.0.2\n")
    with pytest.raises(HostError, match=r"one\.example"):
        DnsResolver(resolv_conf=str(tmp_path / "resolv.conf")).addresses("one.example")
    with pytest.raises(HostError, match=r"consul\.service"):
        resolver.consul_servers("consul")
    with pytest.raises(HostError, match=r"resolv\.conf"):
        DnsResolver(resolv_conf=str(tmp_path / "none/resolv.conf")).addresses("one.example")


@pytest.mark.lab
@needs_root
@pytest.mark.usefixtures("resolver")  # for its network
def test_dns_that_hangs_is_the_same_error_each_time(tmp_path: Path) -> None:
    """Or each round of the loop would have something new to say."""
    (tmp_path / "resolv.conf").write_text("nameserver 127.0.0.3\n")
    hung = DnsResolver(resolv_conf=str(tmp_path / "resolv.conf"))
    said = []
    with socket.create_server(("127.0.0.3", 53)):
        for _ in range(2):
            with pytest.raises(NoAnswer) as caught:
                hung.addresses("one.example")
            said.append(str(caught.value))
    assert said == ["could not resolve SRV of one.example: no answer within 3 s"] * 2


@pytest.mark.parametrize("name", ["a..b", "x" * 70 + ".example", "." * 3])
def test_a_name_that_is_none_is_an_error(tmp_path: Path, name: str) -> None:
    (tmp_path / "resolv.conf").write_text("nameserver 127.0.0.1\n")
    with pytest.raises(HostError):
        DnsResolver(resolv_conf=str(tmp_path / "resolv.conf")).addresses(name)


@pytest.mark.lab
@needs_root
def test_the_tests_own_network_leads_nowhere() -> None:
    here = os.readlink("/proc/thread-self/ns/net")
    with own_network():
        assert os.readlink("/proc/thread-self/ns/net") != here
        with pytest.raises(LabError, match="unreachable"):
            run("ip", "route", "get", "203.0.113.1")
    assert os.readlink("/proc/thread-self/ns/net") == here
