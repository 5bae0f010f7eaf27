"""`diagnose` distinguishes a copied disk from a machine whose provider has renamed it."""

from __future__ import annotations

from typing import Any

import pytest

from nodeagent.diagnose import diagnose
from nodeagent.shared.findings import Facts
from tests.unit.diagnose.cases import Case
from tests.unit.diagnose.cases.units import with_
from tests.unit.diagnose.test_diagnose import facts_of

COPY_CHECKS = ("host.identity.machineid", "ci.instance")


def facts_after(**changes: Any) -> Facts:
    """A healthy server's facts, with the provider's new name for it and these changes."""
    renamed_by_provider = {
        "cloud-init": with_(instance="renamed-2"),
        "host.identity": with_(instance="renamed-2", product="a", hostname="renamed"),
        "identity": with_(product="a"),
        "host.name": "renamed",
    }
    return facts_of(Case("", "", "", {**renamed_by_provider, **changes}))


def copies_reported(facts: Facts) -> list[str]:
    verdict = diagnose.diagnose(facts, only=COPY_CHECKS)
    return [result.check.id for result in verdict.results if result.finding is not None]


@pytest.mark.parametrize("is_container", [False, True], ids=["virtual-machine", "container"])
def test_a_renamed_machine_is_no_copy(is_container: bool) -> None:
    facts = facts_after(**{"host.kernel": with_(is_container=is_container)})
    assert copies_reported(facts) == []


@pytest.mark.parametrize(
    "changes",
    [
        pytest.param({"host.identity": with_(product="b")}, id="other-firmware"),
        pytest.param({"net.cards": with_(address="10.10.6.99")}, id="neither-its-name-nor-address"),
        pytest.param(
            {
                "host.name": "server-d1",
                "host.kernel": with_(is_container=False),
                "net.cards": with_(address="10.10.6.99"),
                "net.peers": with_(asked={"10.10.6.11": {"8301": "connected"}}),
            },
            id="restored-while-its-original-runs",
        ),
    ],
)
def test_a_copied_disk_is_reported(changes: dict[str, Any]) -> None:
    assert "ci.instance" in copies_reported(facts_after(**changes))


def test_a_machine_with_a_new_address_is_known_by_its_host_name() -> None:
    facts = facts_after(
        **{
            "host.name": "server-d1",
            "host.kernel": with_(is_container=False),
            "net.cards": with_(address="10.10.6.99"),
        }
    )
    assert copies_reported(facts) == []
