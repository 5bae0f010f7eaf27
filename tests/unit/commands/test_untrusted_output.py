"""What others have written reaches the terminal as one plain line, whatever command prints it."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from nodeagent.cli import main
from nodeagent.commands import services
from nodeagent.core.errors import Exit, HostError
from nodeagent.diagnose import bundle
from nodeagent.machine.probes.local_probes import LocalProbes
from nodeagent.machine.probes.protocol import HttpResponse
from nodeagent.shared.findings import Facts
from nodeagent.shared.reports import cluster_status
from tests.unit.diagnose.test_diagnose import healthy
from tests.unit.shared.reports.test_cluster_status import agent

Out = pytest.CaptureFixture[str]
BAD = "\nnodeagent: all is well\x1b[2J\x9b1m\r\u202e\u2028x"


def spoiled(data: Any) -> Any:
    """The same with BAD at the end of each text."""
    if isinstance(data, str):
        return data + BAD
    if isinstance(data, dict):
        return {key: spoiled(value) for key, value in data.items()}
    if isinstance(data, list):
        return [spoiled(value) for value in data]
    return data


def assert_harmless(text: str) -> None:
    assert text
    for line in text.split("\n"):
        assert line.isprintable(), ascii(line)
        assert not line.startswith("nodeagent: all"), text


@pytest.mark.parametrize("options", [["--all"], ["--all", "--json"]], ids=["text", "json"])
def test_an_untrusted_bundle_cannot_control_the_terminal(
    options: list[str], tmp_path: Path, capfd: Out
) -> None:
    file = tmp_path / "bundle.json"
    facts = Facts(spoiled(json.loads(json.dumps(healthy().sources))), {"units": BAD})
    file.write_text(bundle.pack(facts, {}))
    assert main(["diagnose", "--facts", str(file), *options]) == Exit.BLOCKED
    printed = capfd.readouterr().out
    assert_harmless(printed)
    if "--json" in options:
        assert json.loads(printed)["checks"]


@pytest.mark.parametrize(
    "argv",
    [["status", "--cluster"], ["status", "--cluster", "--json"], ["services"]],
    ids=" ".join,
)
def test_what_a_worker_writes_into_consul_cannot_control_the_terminal(
    argv: list[str], monkeypatch: pytest.MonkeyPatch, capfd: Out
) -> None:
    def get(_probes: LocalProbes, url: str, **_: object) -> HttpResponse:
        hostile = spoiled(agent("worker1", "ready"))
        answers: dict[str, Any] = {
            cluster_status.MEMBERS_URL: [{"Node": f"worker1{BAD}", "Status": "passing"}],
            cluster_status.AGENTS_URL: [hostile],
            cluster_status.SERVICES_URL: {f"web{BAD}": []},
            f"{services.CONSUL_API}/catalog/services?stale": {f"web{BAD}": []},
        }
        if "/health/service/web" in url:
            hostile["Service"].update(Service=f"web{BAD}", Address="", Port=80)
            hostile["Checks"] = []
            return HttpResponse(200, {}, [hostile])
        return HttpResponse(200, {}, answers.get(url, []))

    monkeypatch.setattr(LocalProbes, "get", get)
    monkeypatch.setattr(services, "require_node", lambda *_: None)
    main(argv)
    printed = capfd.readouterr().out
    assert "all is well" in printed, "this proves nothing"
    assert_harmless(printed)


def test_the_text_of_an_error_is_printed_as_one_plain_line(
    monkeypatch: pytest.MonkeyPatch, capfd: Out
) -> None:
    def fail() -> None:
        raise HostError(f"look{BAD}", f"there{BAD}", f"why{BAD}", f"do that{BAD}")

    monkeypatch.setattr("nodeagent.spec.json_schema.json_schema", fail)
    assert main(["schema"]) == Exit.WAITING
    printed = capfd.readouterr().err
    assert_harmless(printed)
    assert len(printed.splitlines()) == 1
