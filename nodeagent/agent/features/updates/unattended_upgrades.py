"""Keeps unattended-upgrades and needrestart from restarting an Engine outside its node's slot.

Two configuration files do that, as their manuals describe. needrestart is also kept from
nodeagent-update.service, which it would restart in the middle of an update of libc or Python.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from nodeagent.agent.features.updates.which_updates_are_due import ENGINE_PACKAGES
from nodeagent.core import paths

_REASON = f"Put here by nodeagent, for `updates` in {paths.SPEC}; `nodeagent reset` removes it."
_PATTERNS = "".join(f'    "^{package.replace(".", "[.]")}$";\n' for package in ENGINE_PACKAGES)
#: Each configuration file with its text, by the path that shows that its program is installed.
EXCLUSION_FILES: Mapping[Path, tuple[Path, str]] = {
    Path("/usr/bin/unattended-upgrade"): (
        paths.UNATTENDED_UPGRADES,
        f"// {_REASON}\n"
        f"Unattended-Upgrade::Package-Blacklist {{\n{_PATTERNS}}};\n"
        'Unattended-Upgrade::Automatic-Reboot "false";\n',
    ),
    paths.NEEDRESTART.parent: (
        paths.NEEDRESTART,
        f"# {_REASON}\n"
        "$nrconf{override_rc}{qr(^(docker|containerd|nodeagent-engine)\\.service$)} = 0;\n"
        "$nrconf{override_rc}{qr(^nodeagent-update\\.service$)} = 0;\n",
    ),
}
