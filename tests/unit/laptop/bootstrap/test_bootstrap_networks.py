"""`bootstrap` on other people's machines: their networks, their names, and a second run."""

from __future__ import annotations

from dataclasses import replace

import pytest

from nodeagent.core import paths
from nodeagent.core.errors import RefusedError, SpecError, UsageError
from nodeagent.machine.model import Interface
from nodeagent.spec import spec
from nodeagent.spec.address import cluster_address
from nodeagent.spec.spec import Spec
from tests.lab.clusters.cluster import PROJECT
from tests.unit.laptop.bootstrap.test_bootstrap_advice import a_backup
from tests.unit.laptop.remotes import LIST, Remote, Rig, a_machine, no_machines, rig, spec_of

CLOSED = {"public": ["80", "443"], "cluster": "closed"}
PUBLIC_TOO = "eth0 10.0.0.2/24, eth1 192.0.2.2/24"


def three(*addresses: str) -> Rig:
    lab = no_machines()
    for number, address in enumerate(addresses, 1):
        lab.rent(f"server{number}", *address.split(", "))
    return lab


def taken_by(remote: Remote) -> str:
    """The address that its agent takes."""
    interfaces = tuple(Interface(*entry) for entry in remote.about["interfaces"])
    return cluster_address(spec_of(remote)["address"], interfaces)


def has_key(remote: Remote) -> bool:
    return "cluster_key" in remote.installed.get(f"{paths.USER_DATA_FILES}/secrets.json", "")


@pytest.mark.parametrize(
    ("addresses", "later"),
    [
        pytest.param(
            ("ens5 172.31.0.4/20", "ens5 172.31.16.4/20", "ens5 172.31.32.4/20"),
            "ens5 172.31.48.4/20, docker0 172.17.0.1/16",
            id="a-subnet-in-each-zone",
        ),
        pytest.param(
            ("ens10 10.0.0.2/32", "enp7s0 10.0.0.3/32", "ens10 10.0.0.4/32"),
            "enp7s0 10.0.1.2/32, eth0 192.0.2.9/32",
            id="private-without-a-subnet",
        ),
        pytest.param(
            ("eth0 192.0.2.1/32", "ens3 198.51.100.2/24", "eno1 203.0.113.3/26, eno2 10.1.1.1/8"),
            "enp1s0 198.18.0.4/32, docker0 172.17.0.1/16",
            id="three-providers",
        ),
        pytest.param(("eth0 192.0.2.1/32",), "eth0 192.0.2.2/32", id="one-server"),
        pytest.param(("eth0 192.0.2.1/24",), "ens3 198.51.100.2/24", id="one-in-a-subnet"),
        pytest.param(("eth0 10.0.0.2/32",), "eth0 10.0.0.3/32", id="one-private-server"),
        pytest.param(
            ("tailscale0 100.70.1.2/32", "tailscale0 100.99.3.4/32"),
            "tailscale0 100.101.0.9/32, eth0 192.0.2.9/24",
            id="a-vpn",
        ),
        pytest.param(
            ("wg0 10.8.0.1/32, eth0 10.1.0.5/24", "wg0 10.8.0.2/32, eth0 10.2.0.5/24"),
            "wg0 10.8.0.3/32, eth0 10.3.0.5/24",
            id="only-the-interface-matches",
        ),
    ],
)
def test_machines_anywhere_become_a_cluster_that_a_later_one_joins(
    addresses: tuple[str, ...], later: str
) -> None:
    lab = three(*addresses)
    lab.run()
    lab.rent("worker1", *later.split(", "))
    lab.run()
    logins = list(lab.shell.remotes)
    assert [taken_by(remote) for remote in lab.shell.remotes.values()] == logins
    specs = [spec_of(remote) for remote in lab.shell.remotes.values()]
    assert len({node["address"] for node in specs}) == 1, "so user-data does for further ones"
    assert [(node["join"], node.get("ports")) for node in specs] == [(logins[:-1], CLOSED)] * len(
        specs
    )


def test_a_machine_that_the_clusters_address_does_not_fit_gets_its_own() -> None:
    lab = three("eth0 192.0.2.1/32", "eth0 192.0.2.2/32", "ens3 192.0.2.3/32, ens3 192.0.2.33/32")
    lab.run()
    addresses = [spec_of(remote)["address"] for remote in lab.shell.remotes.values()]
    assert addresses == ["auto:public", "auto:public", "192.0.2.3"]
    assert any(line.startswith("server3: gets `address: 192.0.2.3`") for line in lab.said)


def test_an_interface_in_the_owners_file_is_where_the_servers_are_found() -> None:
    lab = three("eth0 192.0.2.1/32, wg0 10.8.0.1/24", "eth0 198.51.100.2/24, wg0 10.8.0.2/24")
    lab.write("address: wg0")
    lab.run()
    for remote in lab.shell.remotes.values():
        assert (spec_of(remote)["address"], spec_of(remote)["join"]) == (
            "wg0",
            ["10.8.0.1", "10.8.0.2"],
        )
        assert "network" not in spec_of(remote)


def test_a_machine_that_is_added_by_its_login_alone_takes_the_private_address() -> None:
    lab = rig(worker3=a_machine())
    lab.run()
    lab.run(f"{LIST}worker2 203.0.113.3\n")
    assert spec_of(lab.shell.remotes["203.0.113.3"])["address"] == "metadata:private"


# -- what outsiders reach


@pytest.mark.parametrize("network", ["192.0.2", "192.168.1"])
@pytest.mark.parametrize(
    ("may_be_open", "written", "wanted"),
    [
        pytest.param(False, "", "closed", id="by-default"),
        pytest.param(True, "", "open", id="with-the-option"),
        pytest.param(False, ", cluster: open", "open", id="with-the-setting"),
        pytest.param(True, ", cluster: closed", "closed", id="the-setting-comes-first"),
    ],
)
def test_a_new_clusters_ports_are_closed_unless_the_owner_opens_them(
    network: str, may_be_open: bool, written: str, wanted: str
) -> None:
    lab = three(f"eth0 {network}.1/24", f"eth0 {network}.2/24")
    lab.may_be_open = may_be_open
    lab.write(f"ports: {{public: [80]{written}}}")
    lab.run()
    lab.may_be_open = False
    lab.rent("worker1", f"eth0 {network}.3/24")
    lab.run()
    sections = [spec_of(remote)["ports"] for remote in lab.shell.remotes.values()]
    assert sections == [{"public": ["80"], "cluster": wanted}] * 3
    assert lab.directory.cluster_yaml().parse({}).ports.cluster == wanted
    is_said = "ports: the cluster's own ports answer only its nodes" in lab.said
    assert (is_said, lab.shell.probed) == (wanted == "closed", [])


@pytest.mark.parametrize(
    ("addresses", "may_be_open"), [("eth0 10.0.0.2/24", False), (PUBLIC_TOO, True)]
)
def test_a_running_cluster_keeps_its_open_ports(addresses: str, may_be_open: bool) -> None:
    lab = three("eth0 10.0.0.1/24")
    lab.run()
    lab.omit("ports")
    worker = lab.rent("worker1", *addresses.split(", "))
    lab.may_be_open = may_be_open
    lab.run()
    assert "ports" not in spec_of(worker)
    assert lab.directory.cluster_yaml().parse({}).ports.cluster is None


@pytest.mark.parametrize("is_replacement", [False, True])
def test_silence_from_outside_does_not_count_as_a_firewall(is_replacement: bool) -> None:
    lab = rig()
    lab.run()
    lab.omit("ports")
    worker = lab.shell.remotes["203.0.113.3"] = a_machine()
    lab.is_replacement = is_replacement
    with pytest.raises(RefusedError, match="open on the public address of worker2"):
        lab.run(f"{LIST}worker2 203.0.113.3\n")
    assert not worker.installed


def test_a_replacement_may_be_as_open_as_the_running_servers_are_seen_to_be() -> None:
    lab = rig()
    lab.run()
    lab.omit("ports")
    worker = lab.shell.remotes["203.0.113.3"] = a_machine()
    lab.is_replacement = True
    lab.shell.is_behind_firewall = False
    lab.run(f"{LIST}worker2 203.0.113.3\n")
    assert worker.installed


@pytest.mark.parametrize(
    ("saved", "written", "wanted"),
    [
        pytest.param("", "", (None, "wireguard"), id="a-private-cluster"),
        pytest.param("", "network: {encryption: off}", (None, "off"), id="off-in-the-file"),
        pytest.param("network: {encryption: off}", "", (None, "off"), id="off-in-the-backup"),
        pytest.param(
            "ports: {cluster: closed}",
            "ports: {public: [80]}",
            ("closed", "wireguard"),
            id="closed",
        ),
    ],
)
def test_a_restore_onto_public_addresses_keeps_the_ports_and_encrypts(
    saved: str, written: str, wanted: tuple[str | None, str]
) -> None:
    lab = three("eth0 192.0.2.1/24")
    a_backup(lab)
    backup = replace(lab.source.backup, spec=f"{lab.source.backup.spec}\n{saved}\n")
    lab.source = replace(lab.source, backup=backup)
    lab.write(written)
    lab.may_be_open = True
    lab.run()
    for cluster in (lab.directory.cluster_yaml().parse({}), parsed_spec(lab, "192.0.2.1")):
        assert (cluster.ports.cluster, cluster.network.encryption) == wanted
        assert not cluster.network.fit_mtu


def parsed_spec(lab: Rig, login: str) -> Spec:
    return spec.parse(lab.shell.remotes[login].about["spec"], "node.yaml", Spec)


@pytest.mark.parametrize(
    ("network", "written", "wanted"),
    [
        ("192.0.2", "", {"encryption": "wireguard", "fit_mtu": True}),
        ("192.0.2", "network: {encryption: off}", {"encryption": "off"}),
        ("10.0.0", "", None),
    ],
)
def test_public_addresses_get_encryption_unless_the_owner_has_decided(
    network: str, written: str, wanted: object
) -> None:
    lab = three(f"eth0 {network}.1/24", f"eth0 {network}.2/24")
    if written:
        lab.write(written)
    lab.run()
    assert [spec_of(each).get("network") for each in lab.shell.remotes.values()] == [wanted] * 2


@pytest.mark.parametrize("is_restore", [False, True])
def test_a_public_machine_without_wireguard_is_refused(is_restore: bool) -> None:
    lab = no_machines()
    server = lab.rent("server1", "eth0 192.0.2.1/24", has_wireguard=False)
    if is_restore:
        a_backup(lab)
    lab.may_be_open = True
    with pytest.raises(RefusedError, match="server1 has no WireGuard in its kernel: create it"):
        lab.run()
    assert not server.installed


@pytest.mark.parametrize(("first", "later"), [("10.0.0", "192.0.2"), ("192.0.2", "10.0.0")])
def test_no_machine_is_added_whose_traffic_would_be_public_and_plain(
    first: str, later: str
) -> None:
    lab = three(f"eth0 {first}.1/24")
    lab.run()
    lab.omit("network")
    worker = lab.rent("worker1", f"eth0 {later}.2/24")
    lab.may_be_open = True
    with pytest.raises(RefusedError, match="worker1 would cross public addresses unencrypted"):
        lab.run()
    assert not worker.installed


# -- who gets the cluster's key


@pytest.mark.parametrize("name", ["webserver1", "db-server", "Observer", "server-of-mail"])
def test_no_machine_gets_the_key_by_a_guess(name: str) -> None:
    lab = no_machines()
    remotes = [
        lab.rent(each, f"eth0 10.0.0.{n}/24") for n, each in enumerate(("manager1", name), 1)
    ]
    with pytest.raises(UsageError, match=f"whether {name} should manage the cluster"):
        lab.run()
    assert not any(remote.installed for remote in remotes)


@pytest.mark.parametrize("servers", [(), ("server1",)])
def test_a_capital_letter_makes_no_worker(servers: tuple[str, ...]) -> None:
    lab = no_machines()
    server, worker = lab.rent("Server1", "eth0 10.0.0.1/24"), lab.rent("w", "eth0 10.0.0.2/24")
    lab.servers = servers
    lab.run()
    assert (has_key(server), has_key(worker)) == (True, False)


def test_nodes_know_their_roles_whatever_they_are_called() -> None:
    lab = no_machines()
    for number, name in enumerate(("server9", "prod-server", "webserver"), 1):
        lab.rent(name, f"eth0 10.0.0.{number}/24")
    lab.servers = ["prod-server"]
    lab.run()
    lab.servers = ()
    worker = lab.rent("worker1", "eth0 10.0.0.4/24")
    lab.run()
    assert spec_of(worker)["join"] == ["10.0.0.2"]
    assert [line for line in lab.said if "stays" in line] == [
        "server9: stays a worker; to change that, edit its role in demo/machines.txt and run "
        "`nodeagent push demo`"
    ]


# -- the owner's file at a second run


@pytest.mark.parametrize("text", ["engine: [", "enginee: {}", "ports: {public: [http]}"])
def test_a_file_that_has_become_wrong_is_named(text: str) -> None:
    lab = rig()
    lab.run()
    lab.write(text)
    with pytest.raises(SpecError, match=r"demo/cluster\.yaml:1"):
        lab.run()


def test_an_edited_file_is_not_taken_for_done() -> None:
    lab = rig()
    lab.write("engine: {log: {max_file: 3}}\nports: {public: [80]}")
    lab.run()
    lab.write("engine: {log: {max_file: 3}}\nports: {public: [80, 443]}\nbalance: true")
    with pytest.raises(RefusedError, match=r"differs from server1 in ports\.public, balance, "):
        lab.run()


def test_a_file_that_is_as_it_was_gets_no_word() -> None:
    lab = three(*(f"eth0 192.0.2.{n}/32, eth1 10.10.0.{n}/32" for n in (1, 2, 3)))
    example = (PROJECT / "examples/production/cluster.yaml").read_text("utf-8")
    lab.write(example.replace("cluster: prod", "cluster: demo"))
    lab.run()
    lab.run()
    assert not any("cluster.yaml" in line for line in lab.said)
