"""Reverts one file to its state in an earlier snapshot, and keeps a copy of what it replaces."""

from __future__ import annotations

from pathlib import Path

from nodeagent.core import paths
from nodeagent.core.errors import RefusedError
from nodeagent.diagnose.baseline.capture_files import EMPTY_TEXT
from nodeagent.diagnose.baseline.compare_snapshots import Snapshot
from nodeagent.machine.protocols import Host


def revert_file(host: Host, path: Path, earlier: Snapshot, current: Snapshot) -> str:
    """Revert a file, and return a message that says what was done.

    Raises RefusedError if the earlier snapshot does not have what is needed for that.
    """
    before = earlier.get("file", {}).get(str(path))
    present = current.get("file", {}).get(str(path))
    if before is None and present is None and host.files.exists(path):
        raise RefusedError(f"{path} is in no snapshot: only files below /etc can be reverted")
    if (before and before.value) == (present and present.value):
        return f"{path} is as it was"
    is_restorable = before is None or before.detail or " -> " in before.value
    if not is_restorable or (present and present.value.endswith("directory")):
        raise RefusedError(f"the text of {path} was not kept: restore it from a backup")

    copy = ""
    if present is not None:
        copy_stem = paths.REVERTED_FILES / path.relative_to("/")
        copies = sum(
            name.startswith(f"{copy_stem.name}.") for name in host.files.names(copy_stem.parent)
        )
        copy = f"{copy_stem}.{copies + 1}"
        host.files.make_private_directory(paths.REVERTED_FILES)
        host.systemd.execute("mkdir", "-p", str(copy_stem.parent))
        host.systemd.execute("cp", "-aT", "--backup=numbered", str(path), copy)
    if before is None:
        host.files.remove(path)
        return f"{path} is gone again; a copy is {copy}"
    mode, owner, content = before.value.split(" ", 2)
    if content.startswith("-> "):
        host.files.link(path, Path(content.removeprefix("-> ")))
    else:
        if present is not None and " -> " in present.value:
            host.files.remove(path)  # or the link's target would be overwritten
        host.files.write(path, before.detail.strip(EMPTY_TEXT), int(mode, 8))
        host.systemd.execute("chown", owner, str(path))
    return f"{path} is as it was" + (f"; what stood there is {copy}" if copy else "")
