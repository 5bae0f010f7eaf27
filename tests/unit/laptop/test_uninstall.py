"""`uninstall` of a cluster that was adopted with one manager, and has grown since."""

from __future__ import annotations

from unittest.mock import Mock, patch

import pytest

from nodeagent.core.errors import RefusedError
from nodeagent.laptop import uninstall
from nodeagent.machine.image_store.references import image_reference
from nodeagent.shared.records.swarm_records import Adoption
from tests.unit.laptop.nodes import Laptop


def adopted(name: str) -> Laptop:
    laptop = Laptop(is_secured=True)
    laptop[name].reported["adoption_json"] = Adoption("id", laptop[name].address).dump()
    return laptop


def run(laptop: Laptop) -> list[str]:
    """Return the nodes whose adoption is undone at the end."""
    with patch.object(uninstall, "Adopter", autospec=True) as adopter_class:
        uninstall.run(laptop.pusher, uninstall.UninstallRequest(is_confirmed=True))
    adopter = adopter_class.return_value
    adopter.undo_adoption.assert_called_once_with(adopter.survey.return_value)
    return [machine.name for machine in adopter.survey.call_args.args[0]]


def test_later_servers_leave_and_the_manager_counts_only_itself() -> None:
    laptop = adopted("alder")
    laptop.edit("machines.txt", "worker", "server")
    laptop.push()
    assert run(laptop) == ["alder"]
    assert [name for name, node in laptop.shell.nodes.items() if node.is_installed] == ["alder"]
    assert laptop["alder"].settings["servers"] == 1


def test_an_adopted_swarm_does_not_lose_the_images_that_it_runs(monkeypatch) -> None:
    laptop, service = adopted("alder"), Mock()
    image = image_reference("web", "sha256:" + "0" * 64)
    service.name, service.spec = "shop_web", {"TaskTemplate": {"ContainerSpec": {"Image": image}}}
    monkeypatch.setattr(uninstall, "_list_services", lambda *_: [service])
    with pytest.raises(RefusedError, match="shop_web"):
        run(laptop)
    assert all(node.is_installed for node in laptop.shell.nodes.values())


def test_a_directory_that_cannot_identify_its_cluster_needs_an_option() -> None:
    laptop = Laptop(is_secured=True).clone()
    with pytest.raises(RefusedError, match=r"neither keys nor fingerprints.* add --without-keys"):
        uninstall.run(laptop.pusher, uninstall.UninstallRequest(is_confirmed=True))
    assert laptop["alder"].is_installed
    uninstall.run(laptop.pusher, uninstall.UninstallRequest((), is_confirmed=True, is_keyless=True))
    assert not laptop["alder"].is_installed


def test_force_does_not_replace_the_keys() -> None:
    laptop = Laptop(is_secured=True).clone()
    with pytest.raises(RefusedError, match="add --without-keys"):
        uninstall.run(laptop.pusher, uninstall.UninstallRequest(is_confirmed=True, is_forced=True))


def test_a_swarm_that_would_have_no_manager_is_refused_until_it_has_one() -> None:
    laptop = adopted("birch")
    with pytest.raises(RefusedError, match=r"birch\. Give one the role server"):
        run(laptop)
    assert all(node.is_installed for node in laptop.shell.nodes.values())
    laptop.edit("machines.txt", "10.0.0.2  worker", "10.0.0.2  server")
    laptop.push()
    assert run(laptop) == ["birch"]
