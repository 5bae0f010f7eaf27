"""Makes one file as it is in an older picture, and keeps what stands in its place."""

from __future__ import annotations

from pathlib import Path

from nodeagent import paths
from nodeagent.diagnose.baseline.capture_files import EMPTY
from nodeagent.diagnose.baseline.revert_commands import can_put_back
from nodeagent.diagnose.baseline.snapshots import Picture
from nodeagent.errors import RefusedError
from nodeagent.machine.protocols import Host


def put_back(host: Host, path: Path, then: Picture, now: Picture) -> str:
    """Do so, and return what was done; raises RefusedError where the picture does not tell how."""
    before = then.get("file", {}).get(str(path))
    present = now.get("file", {}).get(str(path))
    if before is None and present is None and host.files.exists(path):
        raise RefusedError(f"{path} is in no picture: only files below /etc can be taken back")
    if (before and before.value) == (present and present.value):
        return f"{path} is as it was"
    if not can_put_back(before) or (present and present.value.endswith("directory")):
        raise RefusedError(f"the text of {path} was not kept: restore it from a backup")

    kept = ""
    if present is not None:
        first = paths.REVERTED_FILES / path.relative_to("/")
        copies = sum(name.startswith(f"{first.name}.") for name in host.files.names(first.parent))
        kept = f"{first}.{copies + 1}"
        host.files.make_private_directory(paths.REVERTED_FILES)
        host.systemd.execute("mkdir", "-p", str(first.parent))
        host.systemd.execute("cp", "-aT", "--backup=numbered", str(path), kept)
    if before is None:
        host.files.remove(path)
        return f"{path} is gone again; a copy is {kept}"
    mode, owner, content = before.value.split(" ", 2)
    if content.startswith("-> "):
        host.files.link(path, Path(content.removeprefix("-> ")))
    else:
        if present is not None and " -> " in present.value:
            host.files.remove(path)  # else what the link names would be written
        host.files.write(path, before.more.strip(EMPTY), int(mode, 8))
        host.systemd.execute("chown", owner, str(path))
    return f"{path} is as it was" + (f"; what stood there is {kept}" if kept else "")
