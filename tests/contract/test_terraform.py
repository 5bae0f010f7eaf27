"""The example in terraform/ is one that the real OpenTofu takes."""

from __future__ import annotations

import json
import os
from pathlib import Path
from subprocess import CompletedProcess

import pytest

from tests.contract.surroundings import offline
from tests.lab.clusters.cluster import PROJECT
from tests.lab.rig import conda
from tests.lab.rig.host import run

pytestmark = pytest.mark.full  # `make test` fetches nothing from conda-forge

EXAMPLE = PROJECT / "terraform/digitalocean.tf"
#: The one thing in the example that the provider 1.20 does not know, and a value of its shape.
SSH_KEYS = {
    'data "digitalocean_ssh_keys" "all" {}': "locals { all = { ssh_keys = [{ id = 1 }] } }",
    "data.digitalocean_ssh_keys.all": "local.all",
}


def tofu(home: Path, *words: str | Path) -> CompletedProcess[str]:
    program = conda.tofu()
    env = {"PATH": os.defpath, "HOME": str(home), "CHECKPOINT_DISABLE": "1"}
    with offline():
        return run(program, *words, env=env, cwd=home, check=False)


def test_the_example_is_formatted(tmp_path: Path) -> None:
    checked = tofu(tmp_path, "fmt", "-check", "-diff", EXAMPLE.parent)
    assert checked.returncode == 0, checked.stdout + checked.stderr


def test_the_example_is_valid(tmp_path: Path) -> None:
    """By the schemas of an older provider than it asks for, which `dev_overrides` lets pass."""
    text = EXAMPLE.read_text("utf-8")
    for unknown, substitute in SSH_KEYS.items():
        text = text.replace(unknown, substitute)
    (tmp_path / EXAMPLE.name).write_text(text, "utf-8")
    override = f'"digitalocean/digitalocean" = "{conda.old_terraform_provider()}"'
    settings = f"provider_installation {{\n  dev_overrides {{ {override} }}\n}}\n"
    (tmp_path / ".tofurc").write_text(settings, "utf-8")

    report = json.loads(tofu(tmp_path, "validate", "-json").stdout)
    summaries = [diagnostic["summary"] for diagnostic in report["diagnostics"]]
    assert summaries == ["Provider development overrides are in effect"], report
    assert report["valid"]
