"""What the spec leaves to the metadata service: asked once a boot, and not at all without need."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

from nodeagent.agent.steps import identity, node_spec
from nodeagent.cli import main
from nodeagent.core import paths
from nodeagent.core.errors import Exit, HostError, SpecError
from nodeagent.machine.model import Droplet, Interface
from nodeagent.spec import cluster_secrets
from tests.unit.fakes import NOW, PKI, SPEC, Machine, World, make_spec, server_secrets

Out = pytest.CaptureFixture[str]
DROPLET = Droplet("nyc3", "10.10.0.11")
OPEN = SPEC.replace("10.10.0.0/16", "metadata:private") + "datacenter: metadata:region\n"


def test_metadata_is_not_asked_unless_the_spec_names_it(machine: Machine, spec: Path) -> None:
    assert main(["apply", "--spec", str(spec)]) == Exit.OK
    assert main(["plan", "--spec", str(spec)]) == Exit.OK
    assert machine.metadata.asked == 0
    assert not machine.files.exists(paths.METADATA)


def test_a_node_gets_its_private_address_and_region_from_metadata(
    machine: Machine, spec: Path
) -> None:
    spec.write_text(OPEN)
    machine.metadata.answer = DROPLET
    machine.spec = replace(machine.spec, datacenter="nyc3")  # as Consul is to say of itself
    assert main(["apply", "--spec", str(spec)]) == Exit.OK
    config = json.loads(machine.files.texts[paths.CONSUL_CONFIG])
    assert (config["bind_addr"], config["datacenter"]) == ("10.10.0.11", "nyc3")
    machine.metadata.answer = None
    assert main(["plan", "--spec", str(spec)]) == Exit.OK, "it is known for as long as this boot"
    assert machine.metadata.asked == 1


def test_in_the_next_boot_metadata_is_asked_again_before_any_daemon(
    machine: Machine, spec: Path
) -> None:
    spec.write_text(OPEN)
    machine.metadata.answer = DROPLET
    main(["apply", "--spec", str(spec)])
    machine.lose_power()
    assert main(["before-daemons", "--spec", str(spec)]) == Exit.OK
    assert machine.metadata.asked == 2
    machine.lose_power()
    machine.metadata.answer = None
    assert main(["before-daemons", "--spec", str(spec)]) == Exit.OK, "the daemons need not wait"


def test_without_the_service_the_node_says_so_and_tries_again(
    machine: Machine, spec: Path, capfd: Out
) -> None:
    spec.write_text(OPEN)
    assert main(["apply", "--spec", str(spec), "--timeout", "60"]) == Exit.WAITING
    assert (
        "failing at spec: could not ask the metadata service: timed out" in capfd.readouterr().out
    )
    assert machine.metadata.asked > 5
    assert machine.files.texts.get(paths.IDENTITY) is None


def test_without_a_private_network_a_human_must_act(
    machine: Machine, spec: Path, capfd: Out
) -> None:
    spec.write_text(OPEN)
    machine.metadata.answer = Droplet("nyc3", "")
    assert main(["apply", "--spec", str(spec)]) == Exit.BLOCKED
    said = capfd.readouterr().out
    assert "blocked at spec" in said
    assert "names no private network here (create the machine in a VPC" in said


def test_an_address_that_no_interface_has_is_none(machine: Machine, spec: Path, capfd: Out) -> None:
    spec.write_text(OPEN)
    machine.metadata.answer = Droplet("nyc3", "10.99.0.1")
    assert main(["apply", "--spec", str(spec)]) == Exit.BLOCKED
    assert "address 10.99.0.1 matches none of this machine's" in capfd.readouterr().out


@pytest.mark.parametrize("text", ["", "{", "[]", '{"region": 1}'])
def test_cached_metadata_that_cannot_be_read_is_asked_for_again(text: str) -> None:
    spec = make_spec(address="metadata:private")
    host = World().machine(spec, "10.10.0.11")
    host.files.write(paths.METADATA, text, 0o644)
    with pytest.raises(HostError):
        node_spec.with_address(spec, host.host)
    host.metadata.answer = DROPLET
    assert node_spec.with_address(spec, host.host).address == "10.10.0.11"


def test_a_region_is_filled_in_without_a_private_network() -> None:
    spec = make_spec(datacenter="metadata:region")
    machine = World().machine(spec, "10.10.0.11")
    machine.metadata.answer = Droplet("nyc3", "")
    assert node_spec.with_address(spec, machine.host).datacenter == "nyc3"


def test_a_workers_certificate_names_a_host_all_the_same() -> None:
    """Go's newer parsers refuse a certificate with a malformed DNS name in it."""
    spec = make_spec(datacenter="metadata:region")
    found = cluster_secrets.for_workers(server_secrets(), spec, PKI, NOW)
    [certificate] = PKI.certificates(found.certificate.reveal())
    assert certificate.names == ("worker.region.consul",)


@pytest.mark.parametrize("line", ["address: metadata:public", "datacenter: metadata:private"])
def test_nothing_else_is_taken_from_metadata(line: str) -> None:
    key, _, value = line.partition(": ")
    with pytest.raises(SpecError, match="metadata:"):
        make_spec(**{key: value})


def test_an_additional_address_changes_nothing(machine: Machine, spec: Path, capfd: Out) -> None:
    """keepalived's, with the length of the network: both are what the spec's `address` means."""
    assert main(["apply", "--spec", str(spec)]) == Exit.OK
    before = dict(machine.files.texts)
    machine.network.extra_interfaces = (Interface("eth1", "10.10.0.100/16"),)
    assert main(["apply", "--spec", str(spec)]) == Exit.OK, capfd.readouterr().out
    for path in (paths.IDENTITY, paths.CONSUL_CONFIG):
        assert machine.files.texts[path] == before[path]


def test_a_second_interface_that_comes_before_the_node_is_a_member_is_named(
    machine: Machine, spec: Path, capfd: Out
) -> None:
    """A droplet's anchor address was up first: others would not reach the node at it."""
    machine.files.write(paths.IDENTITY, _recorded(machine), 0o600)
    machine.network.extra_interfaces = (Interface("eth2", "10.10.64.2/16"),)
    assert main(["apply", "--spec", str(spec)]) == Exit.BLOCKED
    said = capfd.readouterr().out
    assert "matches 2 addresses here: 10.10.0.11 (eth1), 10.10.64.2 (eth2)" in said


def _recorded(machine: Machine) -> str:
    return (
        identity.observe_without_daemons(machine.spec, machine.host)
        .desired_record(machine.spec)
        .dump()
    )
