"""This machine is who its state says: facts in, plan out."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from nodeagent import __version__
from nodeagent.agent.steps import identity
from nodeagent.agent.steps.identity import IdentityRecord, IdentityState
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.machine.model import Interface
from tests.unit.expect import plan_lines
from tests.unit.fakes import World, make_spec

ID = "0123456789abcdef"
CONSUL_NAMES = {"datacenter": "dc1", "domain": "consul"}
RECORD = IdentityRecord(
    "demo", ID, "on", "server", "10.10.0.11", hostname="server11", **CONSUL_NAMES
)


def recorded(**changes: str) -> str:
    """The text of this machine's identity.json, but for these values."""
    return replace(RECORD, **changes).dump()


RECORDED = recorded()
OLDER = '{"cluster": "demo", "machine_id": "0123456789abcdef", "security": "on"}'
BASE = IdentityState(
    machine_id=ID,
    hostname="server11",
    address="10.10.0.11",
    address_problem="",
    recorded=RECORDED,
)
DROPLET = replace(BASE, instance="3164444", recorded=recorded(instance="3164444"))
EDIT_OR_RECOVER = (
    "fix edit address in /etc/nodeagent/node.yaml; if its network has new addresses, on your "
    "computer: nodeagent recover demo"
)
EDITED = replace(
    BASE,
    instance="edited",
    product="a",
    recorded=recorded(instance="first", product="a"),
)
EDITED_CONTAINER = replace(
    EDITED, product="", recorded=recorded(instance="first"), in_container=True
)
WRITE = ["do write /var/lib/nodeagent/identity.json"]
COPIED = "do restart nodeagent-identity.service: this disk was copied from another machine"
UNREADABLE = [
    "block /var/lib/nodeagent/identity.json does not name the machine that it belongs to",
    "fix if this machine has always been in cluster demo: rm /var/lib/nodeagent/identity.json",
]


@pytest.mark.parametrize(
    ("state", "plan"),
    [
        pytest.param(BASE, ["done server11 at 10.10.0.11"], id="recorded-before"),
        pytest.param(
            replace(BASE, recorded=None),
            ["do write /var/lib/nodeagent/identity.json"],
            id="first-boot",
        ),
        pytest.param(
            replace(BASE, recorded=RECORDED.replace(', "role": "server"', "")),
            ["do write /var/lib/nodeagent/identity.json"],
            id="recorded-without-a-role-by-an-earlier-version",
        ),
        pytest.param(replace(BASE, hostname="renamed"), WRITE, id="host-renamed"),
        pytest.param(replace(BASE, recorded=OLDER), WRITE, id="recorded-by-an-older-version"),
        pytest.param(replace(BASE, address="10.10.0.33"), WRITE, id="another-address"),
        pytest.param(replace(BASE, instance="3164444"), WRITE, id="an-instance-comes-to-light"),
        pytest.param(replace(BASE, machine_id="fedcba9876543210"), [COPIED], id="copied-disk"),
        pytest.param(
            replace(BASE, recorded=OLDER, machine_id="fedcba9876543210"),
            [COPIED],
            id="copied-disk-of-an-older-version",
        ),
        pytest.param(
            replace(
                BASE, machine_id="fedcba", recorded=RECORDED.replace("demo", "other"), address=""
            ),
            [COPIED],
            id="copied-from-another-cluster-and-no-address-yet",
        ),
        pytest.param(
            replace(DROPLET, machine_id="fedcba9876543210"), WRITE, id="a-new-machine-id-alone"
        ),
        pytest.param(replace(DROPLET, instance="3164499"), [COPIED], id="droplet-of-a-snapshot"),
        pytest.param(replace(DROPLET, instance=""), WRITE, id="cloud-init-was-removed"),
        pytest.param(EDITED, WRITE, id="its-user-data-was-edited"),
        pytest.param(replace(EDITED, hostname="renamed"), WRITE, id="renamed-by-its-provider"),
        pytest.param(
            replace(EDITED, hostname="renamed", in_container=True),
            WRITE,
            id="container-renamed-by-its-provider",
        ),
        pytest.param(EDITED_CONTAINER, WRITE, id="container-whose-firmware-nobody-can-read"),
        pytest.param(
            replace(EDITED_CONTAINER, address="10.10.0.33"),
            [COPIED],
            id="copied-container-whose-firmware-nobody-can-read",
        ),
        pytest.param(replace(EDITED, address="10.10.0.33"), WRITE, id="and-its-address"),
        pytest.param(
            replace(EDITED, address="", address_problem="it has none"),
            ["block it has none", EDIT_OR_RECOVER],
            id="and-its-address-is-not-there-yet",
        ),
        pytest.param(
            replace(EDITED, address="10.10.0.33", hostname="other"),
            [COPIED],
            id="another-machine-by-all-but-its-firmware",
        ),
        pytest.param(
            replace(EDITED, address="10.10.0.33", original_address="10.10.0.11"),
            [COPIED],
            id="restored-while-its-original-runs",
        ),
        pytest.param(
            replace(EDITED, address="10.10.0.33", in_container=True),
            [COPIED],
            id="another-container-of-the-same-host",
        ),
        pytest.param(
            replace(BASE, product="b", recorded=recorded(product="a")),
            [COPIED],
            id="copied-with-its-machine-id",
        ),
        pytest.param(
            replace(BASE, machine_id="f", product="a", recorded=recorded(product="a")),
            [COPIED],
            id="two-machines-of-one-host",
        ),
        pytest.param(
            replace(DROPLET, product="b"), WRITE, id="the-provider-moved-it-to-other-hardware"
        ),
        pytest.param(
            replace(
                DROPLET,
                instance="3164499",
                containers=("consul",),
                running_units=("docker.service", "nodeagent-engine.service"),
            ),
            [
                "do remove container consul from the System Engine",
                "do stop docker.socket: its state is another machine's",
                "do stop docker.service: its state is another machine's",
                "do stop nodeagent-engine.service: its state is another machine's",
                COPIED,
            ],
            id="copied-and-running-already",
        ),
        pytest.param(
            replace(BASE, recorded=RECORDED.replace("demo", "other")),
            [
                "block this node is in cluster other, and the spec says demo",
                "fix restore `cluster: other` in /etc/nodeagent/node.yaml",
            ],
            id="spec-of-another-cluster",
        ),
        pytest.param(
            replace(BASE, recorded=recorded(datacenter="nyc3"), has_joined_swarm=True),
            [
                "block this node is in datacenter nyc3, and the spec says dc1",
                "fix restore `datacenter: nyc3` in /etc/nodeagent/node.yaml",
            ],
            id="spec-of-another-datacenter",
        ),
        pytest.param(
            replace(BASE, recorded=recorded(domain="consull")),
            WRITE,
            id="domain-fixed-before-it-was-in-any-cluster",
        ),
        pytest.param(
            replace(BASE, recorded=RECORDED.replace('"on"', '"off"')),
            [
                "block security was off when this node was created, and the spec says on: a "
                "running "
                "cluster cannot be switched",
                "fix restore the old setting in /etc/nodeagent/node.yaml, or create a new cluster",
            ],
            id="security-switched-on",
        ),
        pytest.param(
            replace(BASE, recorded=OLDER.replace(', "security": "on"', "")),
            [
                "block security was off when this node was created, and the spec says on: a "
                "running "
                "cluster cannot be switched",
                "fix restore the old setting in /etc/nodeagent/node.yaml, or create a new cluster",
            ],
            id="made-before-there-was-a-choice",
        ),
        pytest.param(
            replace(BASE, address="", address_problem="address eth9 matches none"),
            ["block address eth9 matches none", EDIT_OR_RECOVER],
            id="no-such-address",
        ),
        pytest.param(
            replace(BASE, machine_id="", recorded=None),
            [
                "block /etc/machine-id is empty",
                "fix systemd-machine-id-setup, then reboot",
            ],
            id="image-without-machine-id",
        ),
        pytest.param(
            replace(BASE, machine_id="uninitialized", recorded=None),
            [
                "block /etc/machine-id is empty",
                "fix systemd-machine-id-setup, then reboot",
            ],
            id="first-boot-of-an-image-not-yet-through",
        ),
        pytest.param(
            replace(BASE, recorded='{"format": 2, "of": "demo"}'),
            [
                "block a newer nodeagent has written /var/lib/nodeagent (format 2, and "
                f"{__version__} reads 1)",
                "fix install the release that was here, or a later one",
            ],
            id="recorded-by-a-newer-version",
        ),
        pytest.param(replace(BASE, recorded=""), UNREADABLE, id="record-empty"),
        pytest.param(replace(BASE, recorded="{"), UNREADABLE, id="record-torn"),
        pytest.param(replace(BASE, recorded="[]"), UNREADABLE, id="record-a-list"),
        pytest.param(replace(BASE, recorded="{}"), UNREADABLE, id="record-without-keys"),
    ],
)
def test_each_state_of_the_identity_has_its_plan(state: IdentityState, plan: list[str]) -> None:
    assert plan_lines(identity.diff(make_spec(), state)) == plan


def test_what_is_recorded_is_accepted_the_next_time() -> None:
    host = World().machine(make_spec(), "10.10.0.11").host
    spec = make_spec()
    [write] = identity.diff(spec, identity.observe(spec, host)).changes
    write.apply(host)
    assert plan_lines(identity.diff(spec, identity.observe(spec, host))) == [
        "done server11 at 10.10.0.11"
    ]


def test_an_address_that_is_not_here_blocks_and_names_what_is() -> None:
    spec = make_spec(address="eth9")
    host = World().machine(spec, "10.10.0.11").host
    assert plan_lines(identity.diff(spec, identity.observe(spec, host))) == [
        "block address eth9 matches none of this machine's: 203.0.113.7 (eth0), 10.10.0.11 (eth1)",
        "fix edit address in /etc/nodeagent/node.yaml",
    ]


def test_nothing_is_recorded_on_a_node_without_its_address() -> None:
    machine = World().machine(make_spec(), "10.10.0.11")
    spec = make_spec(address="10.99.0.0/16")
    assert not identity.diff(spec, identity.observe(spec, machine.host)).changes
    assert machine.files.read(paths.IDENTITY) is None


def test_the_loopback_is_never_taken() -> None:
    host = World().machine(make_spec(), "10.9.9.9").host
    state = identity.observe(make_spec(address="lo"), host)
    assert state.address == ""
    assert Interface("lo", "127.0.0.1/8").name in state.address_problem


def test_a_firmware_that_root_may_not_read_is_none(monkeypatch: pytest.MonkeyPatch) -> None:
    host = World().machine(make_spec(), "10.10.0.11").host
    read = host.files.read

    def refuse(path: Path) -> str | None:
        if path == paths.PRODUCT_UUID:
            raise HostError("read", path, "Permission denied")
        return read(path)

    monkeypatch.setattr(host.files, "read", refuse)
    assert identity.observe(make_spec(), host).product == ""
