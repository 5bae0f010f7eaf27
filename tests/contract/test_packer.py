"""Every template is one that Packer takes as it is: a present one, and Debian's 1.6.

Only 1.6 has DigitalOcean's plugin here, so the present one sees only the syntax of what needs it.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from subprocess import CompletedProcess

import pytest

from tests import programs
from tests.contract.surroundings import offline
from tests.lab.clusters.cluster import PROJECT
from tests.lab.rig import conda, packer
from tests.lab.rig.host import run

pytestmark = pytest.mark.full  # `make test` fetches nothing from conda-forge

CLUSTER = PROJECT / "cloud-init/cluster.example.yaml"


def run_packer(home: Path, *words: str | Path) -> CompletedProcess[str]:
    env = {"PATH": os.defpath, "HOME": str(home), **packer.ENVIRONMENT}
    with offline():
        return run(*words, env=env, cwd=home, check=False)


@pytest.mark.parametrize(
    ("find_packer", "template"),
    [
        pytest.param(conda.packer, "machine", id="machine"),
        pytest.param(packer.need, "machine", id="machine-1.6"),
        pytest.param(packer.need, "digitalocean", id="digitalocean-1.6"),
    ],
)
def test_a_template_is_valid(
    find_packer: Callable[[], Path], template: str, tmp_path: Path
) -> None:
    program = find_packer()
    release, key = tmp_path / "nodeagent.pyz", tmp_path / "key"
    release.touch()
    variables: dict[str, object] = {"release": release, "cluster": CLUSTER}
    if template == "machine":
        keygen = programs.need("ssh-keygen", package="openssh-client")
        run(keygen, "-q", "-t", "ed25519", "-N", "", "-f", key)
        variables |= {"host": "192.0.2.7", "key": key}
    complete = run_packer(tmp_path, *packer.words("validate", template, variables, program))
    assert complete.returncode == 0, complete.stdout + complete.stderr
    assert "Warning" not in complete.stdout

    del variables["release"]
    incomplete = run_packer(tmp_path, *packer.words("validate", template, variables, program))
    assert 'Unset variable "release"' in incomplete.stdout


def test_no_template_is_left_out() -> None:
    names = sorted(path.name for path in packer.TEMPLATES.glob("*.pkr.hcl"))
    assert names == ["digitalocean.pkr.hcl", "machine.pkr.hcl"]


def test_the_template_for_digitalocean_has_a_present_packers_syntax(tmp_path: Path) -> None:
    template = packer.TEMPLATES / "digitalocean.pkr.hcl"
    checked = run_packer(tmp_path, conda.packer(), "validate", "-syntax-only", template)
    assert checked.returncode == 0, checked.stdout + checked.stderr


def test_packer_init_would_fetch_digitaloceans_plugin(tmp_path: Path) -> None:
    plugins = packer.TEMPLATES / "plugins"
    required = run_packer(tmp_path, conda.packer(), "plugins", "required", plugins)
    assert required.stdout.startswith("digitalocean github.com/digitalocean/digitalocean ")


def test_the_templates_are_formatted(tmp_path: Path) -> None:
    options = ("-check", "-diff", "-recursive")
    checked = run_packer(tmp_path, conda.packer(), "fmt", *options, packer.TEMPLATES)
    assert checked.returncode == 0, checked.stdout + checked.stderr


def test_the_script_has_a_shells_syntax() -> None:
    run("sh", "-n", packer.TEMPLATES / "provision.sh")
