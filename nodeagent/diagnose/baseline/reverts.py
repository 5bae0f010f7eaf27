"""Says who rewrites a changed file, and builds the fix that reverts it.

Facts may come from a bundle, so every command is built here, from a path and a time.
"""

from __future__ import annotations

import re

from nodeagent.core.control_characters import shell_command
from nodeagent.core.quantities import exact_time
from nodeagent.diagnose.baseline.changes import ReportedChange
from nodeagent.diagnose.baseline.rewriters import REWRITERS
from nodeagent.shared.fixes import Fix, Fixes, restarts, safe

#: By a pattern for a file's path, the command that puts it into effect. None is needed for a file
#: that is read at each use. The first match wins.
_RELOADS: dict[str, Fixes] = {
    r"/etc/(hosts|resolv\.conf|nsswitch\.conf|gai\.conf|apt/.*)$": (),
    r"/(etc|run)/systemd/resolved\.conf": (restarts("systemctl restart systemd-resolved.service"),),
    r"/(etc|run)/systemd/timesyncd\.conf": (
        restarts("systemctl restart systemd-timesyncd.service"),
    ),
    r"/etc/resolvconf": (safe("resolvconf -u"),),
}


def describe_rewriter(change: ReportedChange) -> str:
    """Return a sentence on the program or the package that writes a file; "" if none is known."""
    if rewriter := REWRITERS.get(change.get("rewriter", "")):
        return f"{change['name']} {rewriter.sentence}"
    if package := change.get("package"):
        return f"{change['name']} was installed by the package {package}"
    return ""


def revert_fix(change: ReportedChange, *, is_guess: bool) -> Fixes:
    """Return the commands that revert a changed file permanently; () if that is not possible.

    The snapshot's time is part of the command, because the baseline may move before it is typed.
    """
    path, revert_to = change["name"], change.get("revert_to")
    rewriter = REWRITERS.get(change.get("rewriter", ""))
    if not revert_to or (rewriter and not rewriter.is_revertible):
        return ()
    command = shell_command(
        "nodeagent", "changes", "--revert", path, "--since", exact_time(revert_to)
    )
    reload = next((fix for pattern, fix in _RELOADS.items() if re.match(pattern, path)), None)
    comments = ["unless the change was intended"] if is_guess else []
    if reload is None:
        comments.append("then restart the program that reads it")
    is_safe = not comments
    fix = [Fix(command, "safe" if is_safe else "unknown", comment="; ".join(comments))]
    if rewriter and rewriter.opt_out:
        fix.insert(0, Fix(rewriter.opt_out, "unknown", comment="the file is then yours to update"))
    return (*fix, *(reload or ()))
