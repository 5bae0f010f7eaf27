"""What a damage is, and the scripts that many of them share."""

from __future__ import annotations

import re
import shlex
from dataclasses import dataclass
from pathlib import Path

from tests.lab.clusters.owners_pair import Proof, RunsOn
from tests.lab.faults.damages import KEPT

#: `docker.socket` too: its unit is not started again by the Engine's.
RESTART_ENGINE = (
    "systemctl reset-failed docker docker.socket; timeout 40 systemctl restart docker.socket docker"
)


@dataclass(frozen=True)
class OwnersDamage:
    """One thing that is done to a node; `inject` and `restore` are scripts for `Node.shell`."""

    #: A row of the table.
    kind: str
    subject: str
    inject: str
    #: It is run after the advice, too, and so may find the damage reverted in any way.
    restore: str
    #: What a finding may call the thing that was touched. What only suffers from it is not here.
    names: tuple[str, ...]
    #: Passes before, and fails while the damage is there.
    proof: Proof
    runs_on: RunsOn = "node"

    def __str__(self) -> str:
        return f"{self.kind}: {self.subject}"

    def is_named_in(self, text: str) -> bool:
        """Whether a text has one of `names`, and not just as a part of a word or a number."""
        for name in self.names:
            before = r"(?<!\w)" if name[0].isalnum() else ""
            after = r"(?!\w)" if name[-1].isalnum() else ""
            if re.search(before + re.escape(name) + after, text, re.IGNORECASE):
                return True
        return False


def write(path: str, text: str) -> str:
    """Return a script that writes a file of these lines, with its directories."""
    return f"mkdir -p {Path(path).parent}; printf '%s\\n' {shlex.quote(text)} >{path}"


def edit(
    kind: str,
    file: str,
    what: str,
    script: str,
    proof: Proof,
    *,
    names: tuple[str, ...] = (),
    notice: str = ":",
) -> OwnersDamage:
    """Return the damage that a script does to `$file`, which need not be there before.

    `notice` has the programs read it, after the damage and after the restoring. A finding names it
    by its path, or by one of `names`.
    """
    keep = f"file={file}; rm -rf {KEPT}; mkdir {KEPT}; cp -a $file {KEPT}/file"
    restore = f"rm -rf {file}; cp -a {KEPT}/file {file}; {notice}"
    inject = f"{keep}; {script}; {notice}"
    return OwnersDamage(kind, f"{file} {what}", inject, restore, (file, *names), proof)


def new_file(
    kind: str, file: str, text: str, proof: Proof, *, names: tuple[str, ...] = (), notice: str = ":"
) -> OwnersDamage:
    """Return the damage that a file with this text does, such as a drop-in."""
    what = f"says {' '.join(text.split())}"
    names = (Path(file).name, *names)
    return edit(kind, file, what, write(file, text), proof, names=names, notice=notice)
