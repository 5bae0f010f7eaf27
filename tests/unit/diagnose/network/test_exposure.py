"""Which nodes expose their ports or their traffic on a public address."""

from __future__ import annotations

from pathlib import Path

import pytest

from nodeagent.core import paths
from nodeagent.diagnose import diagnose
from nodeagent.shared.findings import Facts
from tests.unit.diagnose.probes import FakeProbes
from tests.unit.diagnose.read_source import read

PRIVATE = {"eth1": "10.0.0.1/16", "docker0": "198.51.100.1/24"}
BOTH = {**PRIVATE, "eth0": "192.0.2.11/24"}
CLOSED = "ports: {cluster: closed}\n"


@pytest.mark.parametrize(
    ("addresses", "keys", "wanted"),
    [
        pytest.param(PRIVATE, "address: eth1", [], id="no-public-address"),
        pytest.param(BOTH, f"{CLOSED}address: eth1", [], id="closed"),
        pytest.param(BOTH, "address: eth1", [("warn", "closed")], id="omitted"),
        pytest.param(BOTH, "address: eth1\nports: {cluster: open}", [("info", "")], id="chosen"),
        pytest.param(
            BOTH,
            "address: eth1\nsecurity: off",
            [("warn", "open if a firewall protects them")],
            id="cannot-be-closed",
        ),
        pytest.param(BOTH, f"{CLOSED}address: eth0", [("warn", "wireguard")], id="plain-text"),
        pytest.param(BOTH, f"{CLOSED}address: eth0\nnetwork: {{encryption: off}}", [], id="off"),
    ],
)
def test_only_what_the_owner_has_not_chosen_is_a_warning(
    addresses: dict[str, str],
    keys: str,
    wanted: list[tuple[str, str]],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cards = {name: {"addresses": [address]} for name, address in addresses.items()}
    spec = f"cluster: demo\nrole: server\nservers: 1\n{keys}\n"
    monkeypatch.setattr(paths, "SPEC", tmp_path / "node.yaml")
    paths.SPEC.write_text(spec)
    probes = FakeProbes(files={str(paths.SPEC): spec}, network_interfaces=cards)
    facts = Facts({name: read(name, probes) for name in ("spec", "net.exposure")}, {})
    [check] = diagnose.find_checks("host.net.exposure")
    found = [
        (each.severity, each.fix[0].comment.partition(" to ")[2] if each.fix else "")
        for each in check.judge(facts)
    ]
    assert found == wanted
