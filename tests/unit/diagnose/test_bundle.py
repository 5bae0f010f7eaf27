"""A bundle contains no secrets, and can be checked again on another machine."""

from __future__ import annotations

import json
import tempfile
from pathlib import Path

import pytest

from nodeagent import cli
from nodeagent.core.errors import Exit
from nodeagent.core.redaction import Redactor
from nodeagent.diagnose import bundle, diagnose
from nodeagent.diagnose.checks import CHECKS
from nodeagent.shared.findings import Facts
from nodeagent.shared.reports import diagnose_report
from tests.unit.diagnose.test_diagnose import GOLDEN, healthy

SECRETS = {
    "swarm-token": "SWMTKN-1-0xk8z9y7cvb5n3m1-8k2j4h6g",
    "swarm-key": "SWMKEY-1-7c37Cc8654o6p38HnroywCi19pllOnGtbdZEgtKxZu8",
    "gossip-key": "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s=",
    "header": "X-Consul-Token: 7f2c1a3e-5b6d-4c8e-9f01-23456789abcd",
    "json": '"token": "7f2c1a3e-5b6d-4c8e-9f01-23456789abcd"',
    "query": "http://127.0.0.1:8500/v1/kv/x?token=7f2c1a3e-5b6d-4c8e-9f01-23456789abcd",
    "key": "-----BEGIN EC PRIVATE KEY-----\nMHcCAQEEIE8\n-----END EC PRIVATE KEY-----",
    "cut-key": "-----BEGIN PRIVATE KEY-----\nMHcCAQEEIE8",
    "url": "https://user:hunter22hunter@registry.example/v2/",
    "password": "password=hunter22hunter",
    "auto-join": "provider=aws tag_key=x secret_access_key=hunter22hunter",
    "variable": "PGPASSWORD=hunter22 DB_PASS=hunter22 MYSQL_PWD=hunter22 SECRET_KEY=hunter22",
    "quoted-variable": "DB_PASSWORD='a hunter22' TOKEN=\\\"b hunter22\\\"",
    "cifs": "o=username=u,pass=ab,,hunter22,vers=3",
    "bearer": "Authorization: Bearer hunter22",
    "basic": '{"Authorization": "Basic hunter22"}',
    "python": "{'password': 'a hunter22'}",
    "camel-case": '{"dbPassword":"hunter22"}',
    "yaml": "password: hunter22",
    "dsn": "app:hunter22@tcp(db)/app",
    "slash-in-url": "postgres://app:a/hunter22@db/app",
    "at-in-url": "postgres://app:a@hunter22@db/app",
    "user-in-url": "https://hunter22@git.example/a",
    "signature": "https://s3.example/a?X-Amz-Signature=hunter22",
    "mysql": "mysql -u root -phunter22",
    "curl": "curl -u elastic:hunter22 localhost",
    "option": "redis-server --requirepass hunter22",
    "command": 'exec: "psql hunter22": stat psql hunter22: no such file',
    "command-with-variable": 'exec: "A=hunter22 psql": not found',
    "command-in-journal": r'error="exec: \"a \\\"hunter22\\\"\": stat a \"hunter22\": missing"',
    "cut-command": 'exec: "psql hunter22',
}
BARE = ("0xk8z9y7cvb5", "7c37Cc8654", "pUqJrVyVRj5", "7f2c1a3e-5b6d", "MHcCAQ", "hunter22")


@pytest.mark.parametrize("text", SECRETS.values(), ids=SECRETS.keys())
def test_the_redactor_removes_what_looks_like_a_secret(text: str) -> None:
    scrub = Redactor()
    said = scrub.text(f"before {text} after")
    assert not any(each in said for each in BARE)
    assert said.startswith("before ")
    assert scrub.counts
    assert Redactor().text(said) == said


@pytest.mark.parametrize(
    "text",
    [
        "sha256:9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08",
        "node-id 5c1ef7b0-8f4c-4b55-9d0d-2d8a7c3f1e11 at 10.10.0.11:8300",
        "/var/lib/docker/swarm/certificates/swarm-node.crt",
        "gossip key a1b2c3d4",
        "registry.example:5000/web:1@sha256:9f86d081 nginx:1.2@sha256:9f86d081",
        "open /run/secrets/db_password: permission denied",
        "dockerd --tlskey=/etc/docker/key.pem",
        "docker run -u 1000:1000 -p 80:80 web",
    ],
)
def test_the_redactor_keeps_digests_ids_and_paths(text: str) -> None:
    assert Redactor().text(text) == text


def test_a_bundle_is_judged_as_the_node_was() -> None:
    facts = healthy()
    said = diagnose_report.as_json(diagnose.diagnose(facts), facts, 0.1)
    text = bundle.pack(facts, said)
    again = bundle.read_facts(text)
    assert diagnose_report.as_json(diagnose.diagnose(again), again, 0.1) == said


def test_a_bundle_keeps_every_line_and_counts_its_redactions() -> None:
    """A firewall's first rules are those that count."""
    facts = Facts({"log": [f"{at} {SECRETS['swarm-token']}" for at in range(1000)]}, {})
    packed = json.loads(bundle.pack(facts, {}))
    assert len(packed["facts"]["sources"]["log"]) == 1000
    assert packed["redactions"] == {"swarm-token": 1000}
    assert "0xk8z9y7cvb5" not in json.dumps(packed)


@pytest.mark.parametrize("text", ["", "[]", "{}", '{"schema_version": 9}', "\x00"])
def test_a_file_that_is_no_bundle_is_refused_by_name(
    text: str, capfd: pytest.CaptureFixture[str]
) -> None:
    with tempfile.TemporaryDirectory() as directory:
        file = Path(directory) / "facts"
        file.write_text(text)
        assert cli.main(["diagnose", "--facts", str(file)]) == 2
    assert str(file) in capfd.readouterr().err


def test_diagnose_judges_saved_facts_and_lists_its_checks_without_a_node(
    capfd: pytest.CaptureFixture[str],
) -> None:
    assert cli.main(["diagnose", "--facts", str(GOLDEN / "facts.server.json")]) == 0
    assert capfd.readouterr().out.startswith("OK ")
    assert cli.main(["diagnose", "--only", "host.dsn"]) == 2
    assert "no check is called 'host.dsn' (did you mean host.dns?)" in capfd.readouterr().err
    assert cli.main(["diagnose", "--explain", "run.spec"]) == 0
    assert cli.main(["diagnose", "--list"]) == 0
    assert "run.spec" in capfd.readouterr().out
    assert cli.main(["diagnose", "--list", "--json"]) == 0
    entries = json.loads(capfd.readouterr().out)["checks"]
    assert [entry["id"] for entry in entries] == [check.id for check in CHECKS]


def test_a_bundle_of_a_machine_that_nobody_could_inspect_is_judged_itself(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def collect_facts(*_arguments: object, **_options: object) -> Facts:
        raise AssertionError("this machine was inspected")

    monkeypatch.setattr(diagnose, "collect_facts", collect_facts)
    file = tmp_path / "bundle.json"
    file.write_text(bundle.pack(Facts({}, {"units": "timed out"}), {}))
    assert cli.main(["diagnose", "--facts", str(file)]) == Exit.INCOMPLETE


def test_a_bundle_that_came_through_powershell_is_read(tmp_path: Path) -> None:
    file = tmp_path / "bundle.json"
    file.write_bytes((GOLDEN / "facts.server.json").read_text("utf-8").encode("utf-16"))
    assert cli.main(["diagnose", "--facts", str(file)]) == 0


def test_a_single_check_is_counted_in_the_singular(capfd: pytest.CaptureFixture[str]) -> None:
    facts = str(GOLDEN / "facts.server.json")
    assert cli.main(["diagnose", "--facts", facts, "--only", "run.spec"]) == 0
    said = capfd.readouterr().out
    assert said.startswith("OK 1 check, 0 warnings\n")
    assert "\n1 check in " in said
