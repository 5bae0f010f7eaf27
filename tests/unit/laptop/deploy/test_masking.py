"""`deploy` and `rollback`, from their command lines, print no secret that they know."""

from __future__ import annotations

import json
import re
from pathlib import Path
from urllib.parse import quote, unquote, urlsplit

import pytest

from nodeagent.cli import main
from nodeagent.commands.messages import say, say_on_stderr
from nodeagent.core.errors import Exit
from nodeagent.laptop.deploy.read.files import read_project
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.laptop.ssh.cluster import RemoteCluster
from nodeagent.machine.linux.files import LocalFiles
from tests.unit.laptop.deploy.simulated_swarm import SimulatedSwarm

STACK = """\
name: shop
services:
  web:
    image: web:${TAG}
    env_file: web.env
    secrets: [word]
    environment: {URL: "postgres://app:${PW}@db/app", SIGNING_KEY: null}
secrets:
  word: {file: word}
"""
LOG = 'production 1: parse "postgres://app:Tiger": invalid port; from-file from-shell from-secret'
MASKED = 'production 1: parse "postgres://app:[redacted]": invalid port; [redacted] [redacted] '
WARNING = "Warning: the variable PW needs URL encoding"


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SIGNING_KEY", "from-shell")
    Path("stack.yaml").write_text(STACK)
    Path(".env").write_text("PW=Tiger#Lily77\nTAG=broken\n")
    Path("web.env").write_text("API_TOKEN=from-file\nMODE=production\nUSE_TOKEN=1\n")
    Path("word").write_text("from-secret\n")


@pytest.fixture(autouse=True)
def _swarm(monkeypatch):
    """Its services' logs and their diagnosis both quote LOG."""
    swarm, patch = SimulatedSwarm(), monkeypatch.setattr
    directory = ClusterDirectory(Path("demo"), LocalFiles())
    # No node is called, so there is no shell.
    cluster = RemoteCluster(directory, (), None, swarm.clock, say, say_on_stderr)
    for command in ("deploy", "rollback"):
        patch(f"nodeagent.commands.{command}.open_cluster", lambda *_, **__: cluster)
        patch(f"nodeagent.commands.{command}.logins_for", lambda *_: {})
    patch("nodeagent.laptop.services.ask_manager", lambda *_: (None, *swarm.read_swarm("shop")))
    patch("nodeagent.laptop.deploy.target.DeployTarget", lambda *_: swarm)
    patch("nodeagent.commands.diagnose.explain_service", lambda *_: print(LOG) or "")
    patch(swarm, "read_log", lambda _task: f"2030-01-01T00:00:00.5Z {LOG}\n")


def warnings_for(url, value, more=""):
    Path("stack.yaml").write_text(
        json.dumps({"services": {"a": {"image": "a", "environment": {"URL": url}}}})
    )
    Path(".env").write_text(f"PW='{value}'\n{more}")
    return read_project([Path("stack.yaml")], {}, name="shop").url_warnings


def test_a_failed_deployment_masks_its_logs_and_names_the_variable(capfd):
    assert main(["deploy", "demo", "stack.yaml"]) == Exit.BLOCKED
    out, err = capfd.readouterr()
    assert out.count(f"{MASKED}[redacted]") == 2
    assert not re.search("Tiger|Lily|from-", out + err)
    assert WARNING in out
    assert WARNING in err


def test_a_failed_rollback_masks_the_variables_of_its_release(capfd):
    for password in ("Tiger#Lily77", "other"):
        Path(".env").write_text(f"PW={password}\nTAG=broken\n")
        main(["deploy", "demo", "stack.yaml"])
    assert "Tiger" not in capfd.readouterr().out  # the running release still had it
    assert main(["rollback", "demo", "shop", "--to", "1", "--yes"]) == Exit.BLOCKED
    assert capfd.readouterr().out.count(MASKED) == 2


def test_the_plan_as_json_has_the_warning(capfd):
    assert main(["deploy", "demo", "stack.yaml", "--plan", "--json"]) == Exit.OK
    assert json.loads(capfd.readouterr().out)["notes"][0].startswith(WARNING)
    assert not Path(".gitignore").exists()


def test_a_password_that_is_the_stacks_name_leaves_the_advice_intact(capfd):
    for tag in ("1", "broken"):
        Path(".env").write_text(f"PW=shop\nTAG={tag}\n")
        main(["deploy", "demo", "stack.yaml", *["--timeout", "3"] * (tag == "broken")])
    assert "nodeagent rollback demo shop --to 1" in capfd.readouterr().err


@pytest.mark.parametrize("value", ["a#b", "a/b", "a?b", "a@b", "a b", "50%", "a[b", "é"])
def test_the_advice_for_a_password_that_breaks_its_url_works(value):
    [warning] = warnings_for("pg://app:${PW}@db/app", value)
    assert warning.startswith(WARNING)
    assert "stack.yaml:1" in warning
    assert value not in warning
    encoded = quote(value, safe="")
    assert warnings_for("pg://app:${IN_URL}@db/app", value, f"IN_URL={encoded}") == []
    assert unquote(urlsplit(f"pg://app:{encoded}@db/app").password or "") == value


@pytest.mark.parametrize(
    ("url", "value", "is_broken"),
    [
        ("redis://:$PW@cache", "a#b", True),
        ("pg://${PW}:x@db", "a/b", True),
        ("${OTHER:-pg://app:${PW}@db}", "a#b", True),
        ("${IN_ENV_FILE}", "a#b", True),
        ("jdbc:pg://db/app?password=${PW}", "a&b", True),
        ("pg://app:${PW}@db", "a:b!$=+", False),
        ("pg://app:x@${PW}", "db/app?ssl=1", False),
        ("https://${PW}/@me", "cdn/path", False),
        ("${PW}", "pg://app:x@db/app", False),
        ("pg://app@db ${PW}", "a#b", False),
    ],
)
def test_only_a_value_that_breaks_a_url_in_use_is_reported(url, value, is_broken):
    assert bool(warnings_for(url, value, "IN_ENV_FILE=my://root:${PW}@db")) == is_broken
