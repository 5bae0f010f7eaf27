"""Writes a release's install.sh, its notes, and the digests of all its files.

tools/build_release.py runs it: python -m tools.release_page DIRECTORY VERSION
"""

from __future__ import annotations

import hashlib
import re
import sys
from collections.abc import Iterable
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
INSTALL_LINE = 'curl -fsSL "$release/install.sh" | sudo sh -s -- "$release"'
NOTES = """\
# nodeagent {version}

## Install

Set `release` to the URL of the directory that contains these files. On Linux with Python 3.10 or \
newer:

```console
{install_line}
```

This downloads the program for your architecture, verifies its digest, and installs it in \
`/usr/local/bin`. \
As root, you can leave out `sudo`. On a node, the same command upgrades that node. \
To verify files that you downloaded yourself, run \
`sha256sum --check --ignore-missing SHA256SUMS`.

On a Mac, or without root: `pipx install "$release/nodeagent-{version}-py3-none-any.whl"`.

{changes}
"""


def digest_lines(files: Iterable[Path]) -> str:
    """Return what `sha256sum` prints for these files in their directory."""
    lines = [f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}\n" for file in files]
    return "".join(lines)


def install_script(version: str, programs: Iterable[Path]) -> str:
    """Return the install.sh that accepts these files and no others."""
    template = (ROOT / "tools/install.sh").read_text("utf-8")
    digests = digest_lines(programs).rstrip()
    return template.replace("@VERSION@", version).replace("@PROGRAMS@", digests)


def notes(version: str, changelog: str) -> str:
    """Return the install line and the changelog's section of this version; exits without one."""
    heading = rf"^## \[{re.escape(version)}\].*?\n"
    section = re.search(rf"{heading}(.*?)(?=^## |\Z)", changelog, re.MULTILINE | re.DOTALL)
    if section is None:
        sys.exit(f"CHANGELOG.md has no section for {version}: add `## [{version}] - DATE`")
    changes = re.sub(r"^### ", "## ", section[1].strip(), flags=re.MULTILINE)
    # A relative link would be broken on the release page, so name the file instead.
    changes = re.sub(r"\[([^]]+)\]\((?!https?://)([^)#]+)[^)]*\)", r"\1 (`\2`)", changes)
    return NOTES.format(version=version, install_line=INSTALL_LINE, changes=changes)


def write(directory: Path, version: str) -> None:
    """Add the page's files to a directory that has the programs and the wheel."""
    built = sorted((*directory.glob("*.pyz"), *directory.glob("*.whl")))
    for file in built:
        file.with_name(f"{file.name}.sha256").write_text(digest_lines([file]), "utf-8")
    script = directory / "install.sh"
    script.write_text(install_script(version, sorted(directory.glob("*.pyz"))), "utf-8")
    (directory / "SHA256SUMS").write_text(digest_lines([script, *built]), "utf-8")
    changelog = (ROOT / "CHANGELOG.md").read_text("utf-8")
    (directory / "RELEASE_NOTES.md").write_text(notes(version, changelog), "utf-8")


if __name__ == "__main__":
    write(Path(sys.argv[1]), sys.argv[2])
