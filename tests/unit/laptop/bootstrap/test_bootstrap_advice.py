"""The advice of each refusal of `bootstrap` is followed, and then it runs to the end.

A case makes the fault, and returns the text of the advice and what following them does.
"""

from __future__ import annotations

import ast
import json
import re
import traceback
from collections.abc import Callable
from pathlib import Path

import pytest
import yaml

from nodeagent.core.errors import NodeagentError
from nodeagent.laptop.bootstrap import containers
from nodeagent.laptop.machines import machine_list
from nodeagent.machine.backup.tools import LocalBackupTools
from nodeagent.machine.ssh.login import RemoteResult
from nodeagent.shared.backups.restore_source import open_local_file
from tests.unit.fakes import PKI
from tests.unit.laptop.remotes import LIST, OWNERS_FILE, Rig, a_machine, rig, spec_of

SERVER, WORKER, THIRD = "203.0.113.1", "203.0.113.2", "203.0.113.3"
PUBLIC_LIST = f"server1 {SERVER}\nworker1 {WORKER}\n"
BLOCKED = {"cause": "the firewall drops DNS", "fix": ["open 53"]}
Follow = Callable[[Rig, str], object]  # gets the refusal's message
Fault = Callable[[Rig], object]


def worker(**about: object) -> Fault:
    return lambda lab: lab.shell.remotes[WORKER].about.update(about)


def self_test(result: object) -> Fault:
    answer = RemoteResult(0, json.dumps(result), "")
    return lambda lab: setattr(lab.shell.remotes[WORKER], "self_test", answer)


def exiting_container(lab: Rig) -> None:
    """The worker has a container `web`, which does not run after Docker's restart."""
    remote = lab.shell.remotes[WORKER]
    remote.about["docker"] = {"container_names": ["web"]}
    remote.containers = {"web": "exited"}


def start_container(lab: Rig, message: str) -> None:
    [name] = re.findall(rf"ssh root@{WORKER} docker start -- (\w+)", message)
    lab.shell.remotes[WORKER].containers[name] = "running"


def check_self_tests(lab: Rig) -> None:
    containers.check_self_tests(
        lab.bootstrap.shell, machine_list.parse_lines(lab.text, lab.servers)
    )


def listing(text: str) -> Fault:
    return lambda lab: setattr(lab, "text", text)


def owners(text: str) -> Fault:
    return lambda lab: lab.write(text)


def each(*faults: Fault) -> Fault:
    return lambda lab: [fault(lab) for fault in faults]


def then(action: Fault) -> Follow:
    return lambda lab, _message: action(lab)


def running(lab: Rig) -> None:
    lab.run()


def running_without(section: str) -> Fault:
    return each(running, lambda lab: lab.omit(section))


def one_more(**about: object) -> Fault:
    def add(lab: Rig) -> None:
        lab.shell.remotes[THIRD] = a_machine(**about)
        lab.text += f"worker2 {THIRD} 10.0.0.3\n"

    return add


def server_refuses(logins: int) -> Fault:
    return lambda lab: setattr(lab.shell.remotes[SERVER], "refuses", logins)


def a_new_worker(lab: Rig) -> None:
    lab.shell.remotes[WORKER] = a_machine()


def with_wireguard(lab: Rig) -> None:
    for login in lab.shell.remotes:
        lab.shell.remotes[login] = a_machine(has_wireguard=True)


def take_out(pattern: str) -> Follow:
    def follow(lab: Rig, message: str) -> None:
        [name] = re.findall(pattern, message)
        lab.text = re.sub(rf"(?m)^{name} .*\n", "", lab.text)

    return follow


def set_key(lab: Rig, message: str) -> None:
    """`set SECTION.KEY to VALUE in FILE`, and push that if the message says so."""
    section, key, value = re.findall(rf"set (\w+)\.(\w+) to (\w+) in {OWNERS_FILE}", message)[0]
    content = yaml.safe_load(lab.files.read(OWNERS_FILE) or "{}")
    lab.write(yaml.safe_dump(content | {section: {key: value}}))
    if "nodeagent push demo" in message:
        push(lab, message)


def set_last_key(lab: Rig, message: str) -> None:
    set_key(lab, message[message.rindex("set ") :])


def set_offset(lab: Rig, message: str) -> None:
    keys = re.findall(r"(\w+)\.(\w+) to (\w+)", message)
    lab.write("".join(f"{section}: {{{key}: {value}}}\n" for section, key, value in keys))


def push(lab: Rig, _message: str) -> None:
    """As tests/unit/laptop/push/test_push.py shows it."""
    for node in filter(spec_of, lab.shell.remotes.values()):
        node.edit_spec(**yaml.safe_load(lab.files.read(OWNERS_FILE) or ""))


def rename(lab: Rig, message: str) -> None:
    for login, name in re.findall(r"ssh root@(\S+) hostnamectl set-hostname (\w+)", message):
        lab.shell.remotes[login].about["hostname"] = name.replace("NAME", "another")


def third_word(lab: Rig, message: str) -> None:
    [addresses] = re.findall(r"\(it has (.*)\)", message)
    lab.text = lab.text.replace("10.9.9.9", addresses.split(", ")[-1])


def forget_key(lab: Rig, message: str) -> None:
    for login in re.findall(r"ssh-keygen -R ([\d.]+)", message):
        lab.shell.remotes[login].has_another_key = False


def a_backup(lab: Rig) -> None:
    kept = Path(__file__).parents[3] / "data/backups"
    keys = Path("demo/secrets.json")
    lab.files.write(keys, (kept / keys.name).read_text("utf-8"), 0o600)
    file = kept / "format-1.backup"
    lab.source = open_local_file(file, "demo", keys, LocalBackupTools(), lab.files, PKI)


def option(name: str, value: object) -> Fault:
    return lambda lab: setattr(lab, name, value)


def a_copy(lab: Rig) -> None:
    """`cp -r demo staging`, for the next command."""
    for name in lab.files.names(Path("demo")):
        lab.files.write(Path("staging", name), lab.files.read(Path("demo", name)) or "", 0o600)
    lab.path = "staging"


def new_server(name: str) -> Fault:
    def add(lab: Rig) -> None:
        lab.shell.remotes[THIRD] = a_machine(hostname=name)
        lab.text = f"{name} {THIRD} 10.0.0.3 server\n"

    return add


def no_directory(lab: Rig) -> None:
    lab.files.remove_tree(Path(lab.path))
    lab.path = "demo"
    lab.files.remove_tree(Path("demo"))


def closing(*ports: str) -> Fault:
    return lambda lab: setattr(lab.shell.remotes[SERVER], "closed_ports", set(ports))


def open_printed_ports(lab: Rig, message: str) -> None:
    for protocol, numbers in re.findall(r"(TCP|UDP) ([\d, ]+\d)", message.partition("Let ")[2]):
        printed = {f"{protocol.lower()}/{number}" for number in numbers.split(", ")}
        lab.shell.remotes[SERVER].closed_ports -= printed


def docker(**about: object) -> Fault:
    return worker(docker={"is_installed": True, **about})


COPIED = each(running, a_copy, new_server("staging-server1"))
NAMESAKE = each(running, new_server("server1"))
SILENT = each(running, server_refuses(2), new_server("server2"))
ARM = {"processor": "aarch64"}
OF_ANOTHER = worker(spec="cluster: other\nrole: worker\n")
UNCLEAR = listing(LIST.replace("server1", "webserver1").replace("worker1", "manager1"))
NO_SERVER = listing(LIST.replace("server1", "one"))
NO_NFT = worker(can_have_nft=False)
OLD_LINUX = worker(linux=[5, 10])
NO_WIREGUARD = each(listing(PUBLIC_LIST), worker(has_wireguard=False))
LEFT_OPEN = each(running_without("ports"), one_more())
PLAIN_TEXT = each(
    listing(PUBLIC_LIST), running_without("network"), one_more(), listing(f"worker2 {THIRD}")
)
INSECURE = each(listing(PUBLIC_LIST), owners("security: off\nports: {cluster: open}"))
EDITED = each(running, owners("balance: true"))
SHARED = [["eth0", f"{WORKER}/24"], ["eth1", "10.0.0.1/16"], ["wg0", "10.8.0.2/24"]]

CASES: dict[str, tuple[Fault, str, Follow]] = {
    "anothers-out-of-the-list": (OF_ANOTHER, "take it out of the list", take_out(r"^(\w+) is a")),
    "anothers-reset": (OF_ANOTHER, "then nodeagent reset there", then(a_new_worker)),
    "a-rehearsals-node": (
        each(running, lambda lab: lab.shell.remotes[WORKER].edit_spec(rehearsal=True)),
        "list a new machine in its place",
        then(a_new_worker),
    ),
    "old-python": (worker(python=[3, 9]), "create it from a newer image", then(a_new_worker)),
    "new-python": (worker(python=[3, 16]), "or an older distribution", then(a_new_worker)),
    "the-snap": (docker(is_snap=True), "snap stop --disable docker &&", then(docker())),
    "no-docker-no-apt": (
        docker(is_installed=False, can_be_installed=False),
        "install Docker Engine there",
        then(docker()),
    ),
    "old-docker": (docker(version="19.03.15"), "upgrade it", then(docker(version="20.10.5"))),
    "in-another-swarm": (
        docker(is_in_swarm=True),
        f"ssh root@{WORKER} docker swarm leave --force",
        then(docker()),
    ),
    "another-consul": (worker(ports=[8301]), "set consul.port_offset to 1000", set_offset),
    "a-firewall-between": (
        closing("tcp/8300", "udp/4789"),
        "worker1 does not reach server1 at 10.0.0.1 on TCP 8300 and UDP 4789",
        open_printed_ports,
    ),
    "a-firewall-before-a-later-machine": (
        each(
            option("may_be_open", True),  # closed ports answer no machine before it is installed
            running,
            one_more(),
            closing("tcp/8310"),
            lambda lab: lab.shell.remotes[SERVER].about.update(ports=[8310]),
        ),
        "worker2 does not reach server1 at 10.0.0.1 on TCP 8310",
        open_printed_ports,
    ),
    "no-such-address": (listing(LIST.replace("10.0.0.2", "10.9.9.9")), "third word", third_word),
    "listed-twice": (
        listing(f"{LIST}worker2 {SERVER}\n"),
        "take it out of the list",
        take_out(r"and (\w+) are the same"),
    ),
    "listed-twice-corrected": (
        listing(LIST.replace(f"{WORKER} 10.0.0.2", SERVER)),
        "correct the address of one",
        then(listing(LIST)),
    ),
    "one-machine-at-two-addresses": (
        worker(
            hostname="server1",
            interfaces=[["eth0", f"{SERVER}/24"], ["eth1", "10.0.0.1/16"]],
            private_address="10.0.0.1",
        ),
        "take it out of the list",
        take_out(r"and (\w+) are the same"),
    ),
    "one-address-in-the-list-twice": (
        listing(LIST.replace("10.0.0.2", "10.0.0.1")),
        "give each one that only it has",
        then(listing(LIST)),
    ),
    "one-address-on-two": (
        each(worker(interfaces=SHARED), listing(PUBLIC_LIST), owners("address: eth1")),
        "one that only it has as the third word",
        then(each(owners(""), listing(LIST.replace("10.0.0.2", "10.8.0.2")))),
    ),
    "an-interface-that-one-lacks": (
        owners("address: wg0"),
        "take `address` out of demo/cluster.yaml",
        then(owners("")),
    ),
    "an-interface-that-one-gets": (
        each(listing(PUBLIC_LIST), owners("address: eth1"), worker(interfaces=SHARED[:1])),
        "give it one such address",
        then(a_new_worker),
    ),
    "one-host-name": (worker(hostname="server1"), "hostnamectl", rename),
    "a-nodes-host-name": (each(running, one_more(hostname="worker1")), "hostnamectl", rename),
    "another-program": (
        each(worker(**ARM), lambda lab: lab.shell.remotes[SERVER].about.update(ARM)),
        "specify the matching file with --program",
        then(option("program", "nodeagent-aarch64.pyz")),
    ),
    "two-processors": (worker(**ARM), "take those out of the list", take_out(r"from (\w+),")),
    "another-processor-later": (
        each(running, one_more(**ARM)),
        "take those out of the list",
        take_out(r"from (\w+),"),
    ),
    "left-open-closed": (LEFT_OPEN, "set ports.cluster to closed", set_key),
    "left-open-on-purpose": (LEFT_OPEN, "add --open", then(option("may_be_open", True))),
    "cannot-be-closed": (owners("security: off"), "set ports.cluster to open", set_key),
    "no-nft": (NO_NFT, "install the package nftables", then(worker(can_have_nft=True))),
    "no-nft-firewall": (NO_NFT, "create a firewall and set ports.cluster to open", set_key),
    "plain-text-encrypted": (PLAIN_TEXT, "set network.encryption to wireguard", set_key),
    "plain-text-on-purpose": (PLAIN_TEXT, "set network.encryption to off", set_last_key),
    "cannot-be-encrypted": (INSECURE, "set network.encryption to off", set_key),
    "cannot-be-encrypted-private": (
        INSECURE,
        "addresses of a private network",
        then(listing(LIST)),
    ),
    "no-wireguard": (NO_WIREGUARD, "create it from another image", then(with_wireguard)),
    "no-wireguard-off": (NO_WIREGUARD, "set network.encryption to off", set_key),
    "old-linux": (OLD_LINUX, "create it from a newer image", then(a_new_worker)),
    "no-nft-in-a-rehearsal": (
        each(owners("rehearsal: true"), NO_NFT),
        "to isolate the rehearsal: install the package nftables",
        then(worker(can_have_nft=True)),
    ),
    "other-servers-in-the-file": (owners("servers: 3"), "correct one", then(owners("servers: 1"))),
    "a-typing-error": (
        owners("balanse: true"),
        "did you mean balance",
        then(owners("balance: true")),
    ),
    "edited-pushed": (EDITED, "first run `nodeagent push demo`", push),
    "edited-taken-out": (EDITED, "take that out of demo/cluster.yaml", then(owners(""))),
    "added-while-the-server-is-off": (
        each(
            running,
            server_refuses(1),
            one_more(),
            listing(f"worker2 {THIRD}"),
            option("may_create", False),
        ),
        "start one",
        then(server_refuses(0)),
    ),
    "a-copy-for-a-new-cluster": (COPIED, "does not exist yet", then(no_directory)),
    "a-copy-renamed": (COPIED, "call the directory demo", then(option("path", "demo"))),
    "a-copy-added": (COPIED, "nodeagent add staging", then(option("may_create", False))),
    "a-servers-name-for-a-new-cluster": (NAMESAKE, "does not exist yet", then(no_directory)),
    "a-servers-name-changed": (
        NAMESAKE,
        "give them names that are not in",
        then(new_server("server2")),
    ),
    "silent-servers-are-back": (SILENT, "when one answers", then(server_refuses(0))),
    "silent-servers-are-gone": (
        each(SILENT, server_refuses(10**6)),
        "add --destroyed",
        then(option("are_destroyed", True)),
    ),
    "promoted-by-hand": (
        each(running, lambda lab: lab.shell.remotes[WORKER].edit_spec(role="server")),
        "name it with --servers",
        then(option("servers", ["server1", "worker1"])),
    ),
    "restored-onto-a-server": (
        each(running, a_backup),
        "`nodeagent reset` the machine",
        then(lambda lab: lab.shell.remotes.update({SERVER: a_machine()})),
    ),
    "another-key": (
        lambda lab: setattr(lab.shell.remotes[WORKER], "has_another_key", True),
        "ssh-keygen -R",
        forget_key,
    ),
    "local-firewall": (
        worker(has_firewall=True, **BLOCKED),
        "worker1: the firewall drops DNS\n  To fix it, run as root on that machine:\n    open 53\n",
        then(worker(cause="")),
    ),
    "local-firewall-on-purpose": (
        worker(has_firewall=True, **BLOCKED),
        "add host.net.firewall to diagnose.mute",
        then(owners("diagnose: {mute: [host.net.firewall]}")),
    ),
    "self-test": (
        each(self_test(BLOCKED), running, check_self_tests),
        "worker1: the firewall drops DNS\n  To fix it, run as root on that machine:\n    open 53\n",
        then(each(self_test({}), check_self_tests)),
    ),
    "not-user-data": (
        lambda lab: lab.files.write(Path("demo/worker.yaml"), "mine", 0o600),
        "move it",
        then(lambda lab: lab.files.remove(Path("demo/worker.yaml"))),
    ),
    "unclear-name": (UNCLEAR, "with --servers", then(option("servers", ["manager1"]))),
    "no-server-named": (NO_SERVER, "name them with --servers", then(option("servers", ["one"]))),
    "no-server-renamed": (NO_SERVER, "call them server1", then(listing(LIST))),
    "no-such-server": (
        option("servers", ["x"]),
        "correct --servers",
        then(option("servers", ["server1"])),
    ),
    "one-name-twice": (
        listing(LIST.replace("worker1", "Server1")),
        "rename it",
        then(listing(LIST)),
    ),
    "no-address-yet": (listing(f"{LIST}worker2\n"), "ask for the list again", then(listing(LIST))),
    "no-login": (
        lambda _lab: machine_list.from_logins(["-oProxyCommand=x"], (), ()),
        "write [USER@]HOST[:PORT]",
        then(listing(LIST)),
    ),
    "auto-removed": (
        worker(docker={"container_names": ["job"], "auto_removed": ["job"]}),
        f"ssh root@{WORKER} docker stop -- job",
        then(worker(docker={})),
    ),
    "container-exits": (exiting_container, "start the containers", start_container),
    "no-machines": (listing(""), f"each line has {machine_list.LINE_FORMAT}", then(listing(LIST))),
}


def refusal(fault: Fault) -> tuple[Rig, NodeagentError]:
    lab = rig()
    with pytest.raises(NodeagentError) as caught:
        each(fault, running)(lab)
    return lab, caught.value


@pytest.mark.parametrize("case", CASES)
def test_following_the_advice_of_a_refusal_gives_a_cluster(case: str) -> None:
    fault, advice, follow = CASES[case]
    lab, error = refusal(fault)
    assert advice in str(error)
    follow(lab, str(error))
    lab.run()
    for target in machine_list.parse_lines(lab.text, lab.servers):
        node = spec_of(lab.shell.remotes[target.ssh])
        assert (node["cluster"], node["role"]) == ("demo", target.role)


def test_every_refusal_has_a_case() -> None:
    met = set()
    for fault, _, _ in CASES.values():
        frame = traceback.extract_tb(refusal(fault)[1].__traceback__)[-1]
        met.add((Path(frame.filename).name, frame.lineno))
    raised = set()
    laptop = Path(machine_list.__file__).parents[1]
    others = ("directory/records.py", "machines/machine_list.py")
    for file in (*laptop.glob("bootstrap/*.py"), *(laptop / name for name in others)):
        # The refusals of a list's format have their cases with those formats.
        text = file.read_text("utf-8").partition("# -- Format detection")[0]
        for node in ast.walk(ast.parse(text)):
            if isinstance(node, ast.Raise) and re.match("raise (Refused|Usage)", ast.unparse(node)):
                raised.add((file.name, node.lineno))
    assert len(raised) > 15
    assert raised - met == set()


def test_a_restored_cluster_keeps_its_consul_where_the_owners_file_names_no_image() -> None:
    lab = rig()
    a_backup(lab)
    lab.may_be_open = True
    lab.write("consul: {certificate_lifetime: 30d}")
    lab.run()
    saved = yaml.safe_load(lab.source.backup.spec)
    assert spec_of(lab.shell.remotes[SERVER])["consul"]["image"] == saved["consul"]["image"]
