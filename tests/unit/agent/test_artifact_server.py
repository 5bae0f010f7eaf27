"""Servers, and only servers, serve files on their cluster address."""

from __future__ import annotations

from dataclasses import replace

import pytest

from nodeagent.agent.artifact_server import ArtifactServer
from nodeagent.agent.converge.cycle import Cycle
from nodeagent.agent.steps.identity import IdentityRecord
from nodeagent.core import paths
from tests.unit.fakes import FakeFiles, World, make_spec


class Listens:
    """Records the addresses that it was to listen on."""

    def __init__(self) -> None:
        self.addresses: list[str] = []

    def listen(self, address: str, port: int) -> None:
        assert port == 8310
        self.addresses.append(address)


@pytest.mark.parametrize(
    ("role", "address"),
    [pytest.param("server", "10.10.0.11", id="server"), pytest.param("worker", "", id="worker")],
)
def test_servers_alone_serve_files(role: str, address: str) -> None:
    record = IdentityRecord("demo", "machine", role=role, address="10.10.0.11")
    files = FakeFiles({paths.IDENTITY: record.dump()})
    share = ArtifactServer(files, Listens)
    share.after_round(make_spec(), Cycle(()))
    assert isinstance(share.server, Listens) == bool(address), "a worker needs none"
    if isinstance(share.server, Listens):
        files.write(paths.IDENTITY, replace(record, role="worker").dump(), 0o600)
        share.after_round(make_spec(), Cycle(()))
        assert share.server.addresses == [address, ""]


def test_a_server_serves_files_before_its_first_round() -> None:
    host, listener = World().machine(make_spec(), "10.10.0.11").host, Listens()
    share = ArtifactServer(host.files, lambda: listener)
    share.before_first_round(make_spec(role="worker"), host)
    assert listener.addresses == []
    share.before_first_round(make_spec(), host)
    assert listener.addresses == ["10.10.0.11"]


@pytest.mark.parametrize("text", [None, "", "{"], ids=["none", "empty", "damaged"])
def test_a_node_without_an_identity_serves_no_files(text: str | None) -> None:
    share = ArtifactServer(FakeFiles({} if text is None else {paths.IDENTITY: text}), Listens)
    share.after_round(make_spec(), Cycle(()))
    assert share.server is None
