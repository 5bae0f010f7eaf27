"""Machines that are there become a cluster: what is asked of them, refused, and done again."""

from __future__ import annotations

import hashlib
import json
import subprocess
import zipfile
from collections.abc import Callable
from pathlib import Path

import pytest

from nodeagent.agent.operations import images
from nodeagent.core import paths, port_numbers
from nodeagent.core.errors import HostError, NodeagentError, RefusedError, SpecError, UsageError
from nodeagent.laptop.bootstrap import preflight
from nodeagent.laptop.ssh import installer
from nodeagent.spec import spec
from nodeagent.spec.keys import NEW_CONSUL_IMAGE, Cluster
from tests.unit.clusters.native import cluster as simulated_cluster
from tests.unit.fakes import make_spec
from tests.unit.laptop.remotes import (
    LIST,
    PROGRAM,
    Remote,
    Rig,
    a_machine,
    no_machines,
    rig,
    spec_of,
)


def test_machines_become_a_cluster() -> None:
    lab = rig()
    lab.shell.remotes["203.0.113.2"].waits_for = ["waiting at quorum"] * 2
    lab.run()
    assert lab.files.names(Path("demo")) == (
        *(".gitignore", "cluster.yaml", "fingerprints", "machines.txt"),
        *("secrets.json", "server.yaml", "worker.yaml"),
    )
    assert lab.said.count("worker1: waiting at quorum") == 1
    server, worker = lab.shell.remotes.values()
    assert spec_of(server) == {
        **{"cluster": "demo", "servers": 1, "address": "metadata:private", "join": ["10.0.0.1"]},
        **{"consul": {"image": NEW_CONSUL_IMAGE}, "role": "server"},
        "ports": {"public": ["80", "443"], "cluster": "closed"},
    }
    assert spec_of(worker)["role"] == "worker"
    assert "cluster_key" in server.installed[f"{paths.USER_DATA_FILES}/secrets.json"]
    assert "cluster_key" not in worker.installed[f"{paths.USER_DATA_FILES}/secrets.json"]
    config = json.loads(worker.installed[f"{paths.USER_DATA_FILES}/bootstrap.json"])
    assert config["servers"] == f"10.0.0.1:{port_numbers.FILES_PORT}"
    sent = [machine for machine, word in lab.shell.commands if word == "upload"]
    assert sorted(sent) == ["203.0.113.1", "203.0.113.2"], "each gets the program"
    assert "worker1: ready" in lab.said


def test_a_node_that_stays_blocked_ends_the_wait_and_is_named() -> None:
    lab = rig()
    worker = lab.shell.remotes["203.0.113.2"]
    worker.waits_for = [f"blocked at identity: no address; edit address in {paths.SPEC}"] * 1000
    advice = "edit address in demo/cluster.yaml .*\nAfter that edit, run: nodeagent push demo"
    with pytest.raises(HostError, match=f"worker1: blocked at identity: no address; {advice}"):
        lab.run()
    assert len(worker.waits_for) > 800, "it is asked twice a second, for a minute"


def test_a_block_that_ends_by_itself_is_waited_for() -> None:
    lab = rig()
    block = ["blocked at identity: no address"] * 100
    lab.shell.remotes["203.0.113.2"].waits_for = [*block, "waiting at quorum", *block]
    lab.run()
    assert "worker1: ready" in lab.said


def test_a_second_bootstrap_adds_new_machines_as_the_cluster_says() -> None:
    lab = rig()
    lab.run()
    lab.shell.remotes["203.0.113.3"] = a_machine()
    lab.shell.remotes["203.0.113.1"].edit_spec(balance=True)
    lab.shell.commands.clear()
    lab.run(f"{LIST}worker2 203.0.113.3 10.0.0.3\n")
    assert "balance" in spec_of(lab.shell.remotes["203.0.113.3"]), "by the server's user-data"
    assert "upload" not in [word for _, word in lab.shell.commands]


def test_a_second_bootstrap_finishes_where_apt_has_failed() -> None:
    lab = rig()
    lab.run()
    lab.shell.remotes["203.0.113.2"].about["lacks_packages"] = True
    lab.shell.commands.clear()
    lab.run()
    assert [machine for machine, word in lab.shell.commands if word == "install"] == ["203.0.113.2"]


@pytest.mark.parametrize(
    "text", ["engine:\n  log: {max_file: 3}", '{"engine": {"log": {"max_file": 3}}}']
)
def test_the_owners_file_counts_and_is_completed(text: str) -> None:
    lab = rig()
    file = Path("demo/cluster.yaml")
    lab.files.write(file, text, 0o600)
    lab.run()
    server = lab.shell.remotes["203.0.113.1"]
    assert spec_of(server)["engine"] == {"log": {"max_file": 3}}
    completed = spec.parse(lab.files.read(file) or "", "", Cluster)
    assert spec.dump(completed) | {"role": "server"} == spec_of(server)


def test_a_plan_shows_the_machines_and_changes_nothing() -> None:
    lab = rig()
    lab.run(is_plan=True)
    assert ["worker1", "203.0.113.2", "10.0.0.2", "worker"] in [
        line.split() for line in "\n".join(lab.said).splitlines()
    ]
    assert {word for _, word in lab.shell.commands} == {"identity", "machine_facts", "probe"}
    assert lab.files.names(Path("demo")) == ()


def test_a_new_server_alone_joins_the_listed_cluster_and_is_counted() -> None:
    lab = rig()
    lab.run()
    server = lab.shell.remotes["203.0.113.3"] = a_machine(hostname="server2")
    assert lab.run("server2 203.0.113.3")
    assert (spec_of(server)["servers"], spec_of(server)["join"]) == (2, ["10.0.0.1"])
    cluster = lab.directory.cluster_yaml().parse({})
    assert (cluster.servers, cluster.join) == (2, ("10.0.0.1", "10.0.0.3"))
    assert [each.name for each in lab.directory.machines()] == ["server1", "server2", "worker1"]


def test_a_directory_of_an_earlier_release_is_completed_and_no_node_is_changed() -> None:
    lab = rig()
    lab.run()
    lab.shell.remotes["203.0.113.1"].edit_spec(ports={"public": [80], "cluster": "closed"})
    lab.files.write(Path("demo/machines.txt"), LIST, 0o644)  # where its owner has kept it
    lab.write("# Ours.\nports:\n  public: [80]\n")
    lab.shell.commands.clear()
    lab.run()
    assert "install" not in [word for _, word in lab.shell.commands]
    cluster_yaml = lab.directory.cluster_yaml()
    assert cluster_yaml.text.startswith("# Ours.\nports:\n  public: [80]\n  cluster: closed\n")
    assert cluster_yaml.parse({}).join == ("10.0.0.1",)
    assert lab.files.read(Path("demo/machines.txt.orig")) == LIST
    assert [each.address for each in lab.directory.machines()] == ["10.0.0.1", "10.0.0.2"]


def test_the_directory_of_destroyed_machines_makes_a_cluster_in_another_network() -> None:
    lab = rig()
    lab.run()
    lab.shell.remotes = {login: Remote({}, refuses=10**6) for login in lab.shell.remotes}
    lab.text = ""
    servers = [lab.rent(f"server{n}", f"eth0 172.16.0.{n}/24") for n in (2, 3, 4)]
    earlier_list = lab.files.read(Path("demo/machines.txt"))
    lab.are_destroyed = True
    assert not lab.run()
    assert lab.files.read(Path("demo/machines.txt.1")) == earlier_list
    assert "This creates the cluster demo, with the existing key in demo/secrets.json." in lab.said
    for node in (spec_of(servers[0]), spec.dump(lab.directory.cluster_yaml().parse({}))):
        assert (node["servers"], node["address"]) == (3, "172.16.0.0/24")
        assert node["join"] == ["172.16.0.2", "172.16.0.3", "172.16.0.4"]
    assert len(lab.directory.machines()) == 3


@pytest.mark.parametrize(
    ("text", "expected"),
    [("engine: [", "cluster.yaml:1"), ("- one\n- two\n", "cluster.yaml")],
    ids=["no-yaml", "a-list"],
)
def test_an_owners_file_that_cannot_be_read_is_named(text: str, expected: str) -> None:
    lab = rig()
    lab.files.write(Path("demo/cluster.yaml"), text, 0o600)
    with pytest.raises(SpecError, match=expected) as caught:
        lab.run()
    assert "security" not in str(caught.value), "it was blamed for a key that we added"


def test_a_machine_that_boots_is_waited_for() -> None:
    lab = rig(worker2=Remote(a_machine().about, refuses=50))
    lab.run()
    [line] = [line for line in lab.said if "accept our login" in line]
    assert line.startswith("worker1: wait for it to accept our login: Connection refused (if")


@pytest.mark.parametrize(
    ("cause", "is_plan"), [("Network is unreachable", False), ("Connection timed out", True)]
)
def test_a_plan_and_an_address_without_a_route_wait_for_no_boot(
    cause: str, *, is_plan: bool
) -> None:
    lab = rig(worker2=Remote({}, refuses=1, login_error=cause))
    with pytest.raises(HostError, match=f"worker1: {cause} .correct its login"):
        lab.run(is_plan=is_plan)


def test_a_plan_lists_every_unreachable_machine() -> None:
    lab = no_machines()
    names = ["server1", "server2", "server3", "worker1"]
    for number, name in enumerate(names, 1):
        lab.rent(name, f"eth0 192.0.2.{number}/24").refuses = 1
    with pytest.raises(HostError) as caught:
        lab.run(is_plan=True)
    heading, *lines = str(caught.value).splitlines()
    assert heading == "could not log in to 4 machines:"
    for name, line in zip(names, lines, strict=True):
        assert line.startswith(f"  {name}: Connection refused (correct its login")


def test_a_failed_installation_is_shown_at_once_and_holds_up_no_other() -> None:
    error = "nodeagent: could not install docker.io: E: no such package"
    lab = rig(server1=Remote({}, install_error=error))
    with pytest.raises(HostError, match=r"on server1: could not install docker\.io: E: no such"):
        lab.run()
    assert any(line.startswith("server1: its installation has failed") for line in lab.said)
    assert lab.shell.remotes["203.0.113.2"].installed


def test_a_port_behind_ufw_is_unknown_and_stops_nothing() -> None:
    lab = rig(worker2=Remote({"has_ufw": True}, closed_ports={"udp/8301"}))
    lab.run()
    assert "It is unknown whether the others will reach worker1 on UDP 8301." in lab.said
    assert not lab.shell.probes


def test_a_login_without_a_user_that_is_denied_soon_gets_advice() -> None:
    lab = rig(worker2=Remote(a_machine().about, refuses=8, login_error="Permission denied"))
    with pytest.raises(HostError, match=r"as root to worker1: .* as USER@203\.0\.113\.2;"):
        lab.run()


def test_a_new_host_key_is_reported_once() -> None:
    """Also where the login is refused, for its key is kept by then."""
    refused = Remote(a_machine().about, refuses=2, login_error="Permission denied")
    known = a_machine()
    known.key = "ED25519 of 203.0.113.1"
    lab = rig(server1=known, worker2=refused)
    lab.run()
    reported = [line for line in lab.said if "first contact" in line]
    assert reported == ["worker1: first contact, trusted by its key ED25519 of 203.0.113.2"]


@pytest.mark.parametrize("text", ["\n", "Welcome!", "- 1", "a: [", "write_files: [{path: /x}]"])
def test_a_server_that_sends_no_user_data_is_an_error(text: str) -> None:
    lab = rig()
    lab.shell.user_data = text
    with pytest.raises(HostError, match="could not read the user-data of server1"):
        lab.run()
    assert not lab.files.exists(Path("demo/worker.yaml"))


@pytest.mark.parametrize(
    ("remote", "expected"),
    [
        pytest.param(a_machine(spec="cluster: other"), "is a node of cluster other", id="anothers"),
        pytest.param(a_machine(interfaces=[]), "has no address 10.0.0.2", id="no-such-address"),
        pytest.param(a_machine(python=[3, 9]), "has Python 3.9", id="too-old"),
        pytest.param(a_machine(python=[3, 16]), "has Python 3.16", id="too-new"),
        pytest.param(a_machine(processor="aarch64"), "a different architecture", id="arm"),
        pytest.param(
            Remote({}, refuses=10**6, login_error="Permission denied (publickey)"),
            "Permission denied",
            id="no-key",
        ),
        pytest.param(Remote({}, refuses=10**6), "Connection refused", id="never-there"),
    ],
)
def test_what_cannot_become_a_node_is_reported_before_anything_is_done(
    remote: Remote, expected: str
) -> None:
    lab = rig(worker2=remote)
    with pytest.raises((RefusedError, HostError), match=expected):
        lab.run()
    assert not lab.shell.remotes["203.0.113.1"].installed


def test_an_old_python_is_a_refusal_that_names_the_machine() -> None:
    lab = rig(worker2=a_machine(python=[3, 9]))
    with pytest.raises(NodeagentError, match=r"^worker1 has Python 3\.9, and nodeagent") as caught:
        lab.run()
    assert caught.value.exit_code == RefusedError.exit_code


def a_file_of(text: str) -> Callable[[Rig], None]:
    return lambda lab: lab.files.write(Path("demo/cluster.yaml"), text, 0o600)


@pytest.mark.parametrize(
    ("text", "kind"),
    [
        pytest.param("cluster: other\n", UsageError, id="another-cluster"),
        pytest.param("servers: 3\n", UsageError, id="other-servers"),
        pytest.param("enginee: {}\n", NodeagentError, id="a-typing-error"),
    ],
)
def test_a_file_that_does_not_fit_the_list_is_refused(text: str, kind: type[Exception]) -> None:
    lab = rig()
    a_file_of(text)(lab)
    with pytest.raises(kind, match="demo/cluster"):
        lab.run()
    assert not lab.shell.remotes["203.0.113.1"].installed


@pytest.mark.parametrize("is_whole", [True, False], ids=["whole", "cut-off"])
def test_a_program_that_did_not_arrive_whole_is_not_kept(tmp_path: Path, *, is_whole: bool) -> None:
    file = tmp_path / "kept here/program"
    digest = hashlib.sha256(PROGRAM.encode()).hexdigest()
    sent = PROGRAM if is_whole else PROGRAM[:-1]
    command = ["sh", "-c", installer.UPLOAD_SCRIPT, "sh", str(file), digest]
    done = subprocess.run(command, input=sent, text=True, capture_output=True)
    assert (done.returncode == 0, file.exists()) == (is_whole, is_whole)


def test_a_program_for_another_processor_is_refused_whatever_its_name(tmp_path: Path) -> None:
    """Its name does not give the processor then."""
    with zipfile.ZipFile(tmp_path / "nodeagent", "w") as archive:
        archive.writestr("__main__.py", "def main(machine): ...\n\nmain('aarch64')\n")
    preflight.check_processor("server1", "aarch64", tmp_path / "nodeagent")
    with pytest.raises(RefusedError, match="a different architecture"):
        preflight.check_processor("server1", "x86_64", tmp_path / "nodeagent")


# -- host names

SERVERS_SPEC = "cluster: demo\nrole: server\nservers: 1\naddress: eth1\n"
RENAME_SERVER = "ssh root@203.0.113.1 hostnamectl set-hostname server1"
RENAME_WORKER = "ssh root@203.0.113.2 hostnamectl set-hostname worker1"


@pytest.mark.parametrize(
    ("server", "worker", "commands"),
    [
        pytest.param(
            a_machine(hostname="debian"),
            a_machine(hostname="Debian.example.com"),
            f"{RENAME_SERVER} && {RENAME_WORKER}",
            id="the-images-name",
        ),
        pytest.param(a_machine(), a_machine(hostname="server1"), RENAME_WORKER, id="a-copy"),
        pytest.param(a_machine(), a_machine(hostname="my_box"), RENAME_WORKER, id="no-nodes-name"),
        pytest.param(
            a_machine(hostname="debian", spec=SERVERS_SPEC),
            a_machine(hostname="debian"),
            RENAME_WORKER,
            id="a-node-keeps-its-name",
        ),
        pytest.param(
            a_machine(hostname="worker1", spec=SERVERS_SPEC),
            a_machine(),
            "ssh root@203.0.113.2 hostnamectl set-hostname NAME",
            id="the-lists-name-is-taken",
        ),
    ],
)
def test_host_names_that_cannot_name_the_nodes_are_refused_with_commands_to_rename(
    server: Remote, worker: Remote, commands: str
) -> None:
    lab = rig(server1=server, worker2=worker)
    with pytest.raises(RefusedError, match="needs a host name of its own") as caught:
        lab.run()
    assert str(caught.value).endswith(f": {commands}")
    assert not server.installed
    assert not worker.installed


def test_an_owner_who_logs_in_as_a_user_renames_with_sudo() -> None:
    lab = rig()
    lab.shell.remotes["me@203.0.113.2"] = a_machine(hostname="server1")
    with pytest.raises(RefusedError, match=r"ssh me@203\.0\.113\.2 sudo hostnamectl set-hostname"):
        lab.run(LIST.replace("203.0.113.2", "me@203.0.113.2"))


def test_a_host_name_that_differs_from_the_list_is_reported_once() -> None:
    lab = rig(server1=a_machine(hostname="Server1.example.com"), worker2=a_machine(hostname="vps7"))
    lab.run()
    lab.run()
    reported = [line for line in lab.said if "host name" in line]
    assert reported == ["worker1: the cluster will call it vps7, which is its host name"]


# -- machines from an image

ENGINE = {"options": {"labels": ["baked=yes"]}}


def from_an_image(**keys: str) -> Remote:
    """A machine whose image was baked with these keys, and sealed."""
    machine = simulated_cluster(workers=0).machine(make_spec("worker"), "10.10.0.23")
    machine.files.remove(paths.SECRETS)
    images.bake(make_spec(**keys), machine.host)
    images.seal(machine.host)
    return a_machine(baked=machine.files.read(paths.BAKED) or "")


def test_a_cluster_from_an_image_keeps_what_was_baked() -> None:
    keys = {"engine": json.dumps(ENGINE), "kernel": "{reboot: never}", "domain": "elsewhere"}
    lab = rig(server1=from_an_image(**keys), worker2=from_an_image(**keys))
    lab.run()
    for remote in lab.shell.remotes.values():
        node = spec.parse(json.dumps(spec_of(remote)), "node.yaml", spec.Spec)
        assert spec.dump(node.engine) == ENGINE
        assert (node.consul.image, node.kernel.reboot) == (make_spec().consul.image, "never")
        assert node.domain == "consul", "no image has that in it"
    assert [line for line in lab.said if "baked" in line] == [
        "server1: the cluster takes from its baked image: consul, engine, kernel"
    ]


@pytest.mark.parametrize("who", ["server1", "worker1"])
def test_baked_options_that_the_cluster_has_not_are_named(who: str) -> None:
    """The owner's file comes before an image; and no worker chooses what the servers run."""
    remote = from_an_image(engine=json.dumps(ENGINE))
    lab = rig(server1=remote) if who == "server1" else rig(worker2=remote)
    if who == "server1":
        a_file_of("engine: {log: {max_file: 3}}")(lab)
    lab.run()
    assert "labels" not in json.dumps(spec_of(remote))
    assert (
        f"{who}: its image was baked with another `engine` than the cluster has, and it gets the "
        "cluster's; to keep the image's, put that into "
        f"demo/nodes/{who}.yaml and run `nodeagent push`"
    ) in lab.said


def test_a_damaged_record_of_an_image_is_not_blamed_on_the_owners_file() -> None:
    lab = rig(server1=a_machine(baked="engine: [7]"))
    with pytest.raises(SpecError, match=r"server1:/var/lib/nodeagent/baked\.yaml"):
        lab.run()
    assert not lab.shell.remotes["203.0.113.1"].installed
