"""Whether `apt-get update` would succeed, found out without a change to the machine."""

from __future__ import annotations

import re

from nodeagent.errors import HostError
from nodeagent.machine.probe_protocol import Probes

#: Where apt writes, and the trial does not. apt makes them if they are gone.
DIRECTORIES = ("/var/lib/apt/lists", "/var/cache/apt")
UPDATE_S = 10.0
HOOK_S = 3.0
MAX_HOOKS = 3
HOOKS = tuple(
    f"APT::Update::{name}" for name in ("Pre-Invoke", "Post-Invoke", "Post-Invoke-Success")
)

# Nobody's hook is run, and what is fetched stays in memory. That is the signed head of each source;
# its list of packages too where it has no head, or apt's files were changed ($1). Then apt also
# reads its preferences, and makes a cache of what is installed.
_UPDATE = """
set -e; mount -t tmpfs tmpfs /var/cache/apt; cd /var/cache/apt; mkdir -p lists/partial none
cp -p /var/lib/apt/lists/*Release* lists 2>/dev/null || :
echo '#clear APT::Update;' | tee lists.conf >heads.conf
echo '#clear Acquire::IndexTargets;' >>heads.conf
update() {
    apt-get -qq -c "$1" -o Dir::State::Lists="$PWD/lists" -o Dir::State::Status=/dev/null \\
        -o APT::Update::Error-Mode=any -o Acquire::Retries=1 -o Acquire::Retries::Delay=false \\
        -o Acquire::http::Timeout=3 -o Acquire::https::Timeout=3 -o Acquire::Languages=none \\
        -o Acquire::GzipIndexes=true -o pkgCacheFile::Generate=false \\
        update 2>said || { grep -v 'Some index files' said >&2; exit 1; }
    if grep 'Skipping acquire' said >&2; then exit 1; fi
}
update heads.conf
if [ -n "$1" ] || ! ls lists/*Release >/dev/null 2>&1; then update lists.conf; fi
if [ -n "$1" ]; then
    apt-cache -o Dir::State::Lists="$PWD/none" -o Dir::Cache::pkgcache= \\
        -o Dir::Cache::srcpkgcache= -o APT::Default-Release= policy apt >/dev/null
fi
"""
# A hook ($1) may do anything. So it runs as nobody, without a network, the daemons' sockets or
# other processes, and what anybody may write to is in memory.
_APART = ("unshare", "--mount", "--net", "--ipc", "--pid", "--fork", "--kill-child")
_HOOK = """
for place in /run /tmp /var/tmp /dev/shm; do mount -t tmpfs tmpfs $place || exit 0; done
cd /tmp; exec setpriv --reuid 65534 --regid 65534 --clear-groups --no-new-privs sh -c "$1" >&2
"""
# Words of a hook that has only missed something of that.
_KEPT_APART = re.compile(
    r"(?i)denied|not permitted|\broot\b|superuser|privileg|read-only|unreachable|resol[uv]|connect"
    r"|\bbus\b|\.sock|/run/|^timeout|^unshare|^setpriv|setpriv: not found"
)


def update_trouble(probes: Probes, since: float) -> str:
    """Return why apt would fail, in its words or a hook's; "" if it would not.

    Hooks are tried if their files were changed `since`, in s since 1970: the others have worked.
    """
    search = ("find", "/etc/apt", "-newerct", f"@{since:.0f}")
    try:
        changed = probes.run(*search, timeout_s=UPDATE_S).splitlines()
        script = ("sh", "-c", _UPDATE, "sh", "changed" if changed else "")
        probes.run("unshare", "--mount", *script, timeout_s=UPDATE_S)
        troubles = (_hook_trouble(probes, *each) for each in _hooks_in(probes, changed)[:MAX_HOOKS])
        return next(filter(None, troubles), "")
    except HostError as error:
        return " ".join(error.cause.split())[:600]


def _hooks_in(probes: Probes, files: list[str]) -> list[tuple[str, str]]:
    """Return each of these files with a hook of `apt-get update` that it has, and apt goes by."""
    settings = [path for path in files if "/apt.conf" in path and not path.endswith(".d")]
    if not settings:
        return []
    dump = ("apt-config", "dump", "--no-empty", "--format", "%v%n", *HOOKS)
    hooks = probes.run(*dump, timeout_s=UPDATE_S).splitlines()
    found = []
    for path in settings:
        text = probes.read(path) or ""
        found += [(path, hook) for hook in hooks if f'"{hook}"' in text]
    return found


def _hook_trouble(probes: Probes, path: str, hook: str) -> str:
    """The hook itself is not quoted: it may have a token."""
    try:
        probes.run(*_APART, "sh", "-c", _HOOK, "sh", hook, timeout_s=HOOK_S)
    except HostError as error:
        if not _KEPT_APART.search(error.cause):
            words = " ".join(error.cause.split())[-200:]
            return f"a hook in {path} fails, when tried without rights and network: {words}"
    return ""
