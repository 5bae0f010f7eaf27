"""Checks that `apt-get update` still works, and that the last update of packages did."""

from __future__ import annotations

import re
from collections.abc import Iterator

from nodeagent.core import paths
from nodeagent.core.errors import CommandTimeout, HostError
from nodeagent.core.redaction import shorten
from nodeagent.diagnose.baseline.baseline import (
    MAX_ERROR_LENGTH,
    NO_RESULTS,
    ProbeResults,
    failed_probes,
    find_baseline,
    run_due_probes,
)
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.machine.probes.protocol import Probes
from nodeagent.shared.findings import Facts, Finding, post_startup_check, warning
from nodeagent.shared.records.update_records import UpdateJobState

APT_PROBE = "apt-get update"


def _probe_package_sources(context: Context) -> ProbeResults:
    """Make apt fetch from its sources and verify their signatures."""

    def run_all(_due: list[str]) -> dict[str, str]:
        since = context.cached(find_baseline).at or context.probes.clock()["now"]
        return {APT_PROBE: update_error(context.probes, since + 1)}

    return run_due_probes(
        context, [APT_PROBE] if context.exists("/usr/bin/apt-get") else [], run_all
    )


PACKAGE_SOURCES = FactSource("try.packages", _probe_package_sources, is_slow=True)


def _update_error(context: Context) -> str:
    """Return why this node could not check for the updates that its spec asks for; or ""."""
    if context.spec is None or not context.spec.updates.packages:
        return ""
    return UpdateJobState.parse(context.read_text(paths.UPDATES)).check_error


UPDATE_ERROR = FactSource("meant.updates", _update_error)


def _check_packages(facts: Facts) -> Iterator[Finding]:
    """Report that `apt-get update` fails, in the active probe or in the agent's last update."""
    error = failed_probes(facts, PACKAGE_SOURCES).get(APT_PROBE)
    works_again = APT_PROBE in facts.if_collected(PACKAGE_SOURCES, NO_RESULTS)["worked"]
    if not error and not works_again:
        error = facts.if_collected(UPDATE_ERROR, "")
    if error:
        yield warning(
            cause=shorten(f"this machine gets no updates: {error}", MAX_ERROR_LENGTH),
            evidence=(error,) if len(error) > 170 else (),
            look=(APT_PROBE,),
            keywords="443" if "https" in error else "80",
        )


# -- Dry run of `apt-get update`

#: apt writes to these, but the probe does not. apt creates them if they are missing.
APT_DIRECTORIES = ("/var/lib/apt/lists", "/var/cache/apt")
UPDATE_TIMEOUT_S = 10.0
HOOK_TIMEOUT_S = 3.0
MAX_HOOKS = 3
HOOK_OPTIONS = tuple(
    f"APT::Update::{name}" for name in ("Pre-Invoke", "Post-Invoke", "Post-Invoke-Success")
)

# Runs no hooks, and downloads into a tmpfs. It fetches the signed Release file of each source, and
# the package lists too if there is no Release file or apt's configuration has changed ($1). In the
# latter case apt also reads its preferences and builds a cache of the installed packages.
_UPDATE_SCRIPT = """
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
# A hook ($1) may do anything. So it runs as nobody, without the network, the daemons' sockets or
# other processes, and with a tmpfs over the world-writable directories.
_UNSHARE = ("unshare", "--mount", "--net", "--ipc", "--pid", "--fork", "--kill-child")
_HOOK_SCRIPT = """
for path in /run /tmp /var/tmp /dev/shm; do mount -t tmpfs tmpfs $path || exit 0; done
cd /tmp; exec setpriv --reuid 65534 --regid 65534 --clear-groups --no-new-privs sh -c "$1" >&2
"""
# The error text of a hook that failed only because of that sandbox.
_SANDBOX_ERROR = re.compile(
    r"(?i)denied|not permitted|\broot\b|superuser|privileg|read-only|unreachable|resol[uv]|connect"
    r"|\bbus\b|\.sock|/run/|^unshare|^setpriv|setpriv: not found"
)


def update_error(probes: Probes, since: float) -> str:
    """Return the error with which apt or one of its hooks would fail; "" if there is none.

    Only hooks whose files changed after `since` (in s since 1970) are run: the others worked.
    """
    search = ("find", "/etc/apt", "-newerct", f"@{since:.0f}")
    try:
        changed = probes.run(*search, timeout_s=UPDATE_TIMEOUT_S).splitlines()
        script = ("sh", "-c", _UPDATE_SCRIPT, "sh", "changed" if changed else "")
        probes.run("unshare", "--mount", *script, timeout_s=UPDATE_TIMEOUT_S)
        errors = (_hook_error(probes, *each) for each in _hooks_in(probes, changed)[:MAX_HOOKS])
        return next(filter(None, errors), "")
    except HostError as error:
        return shorten(error.cause, 600)


def _hooks_in(probes: Probes, files: list[str]) -> list[tuple[str, str]]:
    """Return (file, hook) for each `apt-get update` hook in these files that is in effect."""
    settings = [path for path in files if "/apt.conf" in path and not path.endswith(".d")]
    if not settings:
        return []
    dump = ("apt-config", "dump", "--no-empty", "--format", "%v%n", *HOOK_OPTIONS)
    hooks = probes.run(*dump, timeout_s=UPDATE_TIMEOUT_S).splitlines()
    found = []
    for path in settings:
        text = probes.read(path) or ""
        found += [(path, hook) for hook in hooks if f'"{hook}"' in text]
    return found


def _hook_error(probes: Probes, path: str, hook: str) -> str:
    """Run a hook in a sandbox; return its error or "", but not the hook, which may hold a token."""
    try:
        probes.run(*_UNSHARE, "sh", "-c", _HOOK_SCRIPT, "sh", hook, timeout_s=HOOK_TIMEOUT_S)
    except HostError as error:
        has_timed_out = isinstance(error, CommandTimeout)  # it may wait for the network
        if not has_timed_out and not _SANDBOX_ERROR.search(error.cause):
            error_text = " ".join(error.cause.split())[-200:]
            return f"a hook in {path} fails when run without privileges or network: {error_text}"
    return ""


CHECKS = (
    post_startup_check("use.packages", "use", "apt's package sources answer", _check_packages),
)
