"""Runs the real Packer on the project's own templates, which are in packer/.

That is conda-forge's, unless DigitalOcean's plugin is needed: no package has it but Debian's
Packer 1.6, which has it built in.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from tests import programs
from tests.lab.clusters.cluster import PROJECT
from tests.lab.rig import conda, host

TEMPLATES = PROJECT / "packer"
#: Without the first, Packer asks its makers for news. The token is nobody's: `validate` only wants
#: one to be there.
ENVIRONMENT = {"CHECKPOINT_DISABLE": "1", "DIGITALOCEAN_API_TOKEN": "none"}
#: Packer reaches machines by SSH.
_PACKAGES = {"packer": "/usr/bin/packer", "openssh-client": "/usr/bin/ssh-keygen"}


def need() -> Path:
    """Debian's Packer, installed if need be. If it cannot be, see `programs.missing`."""
    if host.missing_packages(_PACKAGES):
        try:
            host.prepare(packages=_PACKAGES)
        except host.LabError as error:
            programs.missing(f"Debian 12's packer is missing, and cannot be installed: {error}")
    return Path(_PACKAGES["packer"])


def words(
    verb: str, template: str, variables: Mapping[str, object], program: Path | None = None
) -> list[str | Path]:
    """The command line for a verb such as `build` on a template; by default of conda-forge's."""
    options = []
    for name, value in variables.items():
        options += ["-var", f"{name}={value}"]
    return [program or conda.packer(), verb, *options, TEMPLATES / f"{template}.pkr.hcl"]
