"""The shell scripts that a push runs on a node: to begin, drain, install and finish."""

from __future__ import annotations

from pathlib import Path

from nodeagent.core import paths
from nodeagent.core.errors import Exit

_UNPACKED_RELEASE = paths.PUSH / "unpacked"  # /run may be too small for it, or mounted noexec


def _preamble(parent: Path) -> str:
    """Return the beginning of a script that stops at the first error.

    It unpacks its standard input, a tar archive, into a working directory below `parent`.
    """
    return f"""set -eu
umask 077
mkdir -p {paths.PUSH}
work=$(mktemp -d {parent}/nodeagent-push.XXXXXX)
trap 'rm -rf "$work" {_UNPACKED_RELEASE}' EXIT
trap 'exit 1' HUP INT PIPE TERM
cd "$work"
tar -x --no-same-owner
"""


_PREAMBLE = _preamble(paths.PUSH)  # from where a file can be renamed into place
_PREAMBLE_FOR_KEYS = _preamble(paths.RUN.parent)  # in memory, so that a power cut leaves none
# Exits unless the node's spec has the SHA-256 $1.
_CHECK_UNCHANGED = f"""
if [ "$(sha256sum <{paths.SPEC})" != "$1  -" ]; then
    echo "its spec has been edited since this push began" >&2
    exit {Exit.BLOCKED:d}
fi
"""
# $2 is "validate" if the installed release has to accept the new spec. The old spec is moved last,
# since it marks a push as under way.
BEGIN_SCRIPT = f"""{_PREAMBLE}{_CHECK_UNCHANGED}
[ "$2" != validate ] || nodeagent validate node.yaml >/dev/null
sync ./*
mv old-release {paths.PUSH_OLD_RELEASE}
mv old.yaml {paths.PUSH_OLD_SPEC}
sync {paths.PUSH}
"""
# Without apt, the agent says what to install.
NFTABLES_SCRIPT = """
command -v apt-get >/dev/null || exit 0
export DEBIAN_FRONTEND=noninteractive
apt-get -q update >/dev/null 2>&1
apt-get -q -y -o DPkg::Lock::Timeout=300 install --no-install-recommends nftables >/dev/null
"""
# $1 is the key of the node's drain request, and $2 is "--force" or "". A drain that the owner has
# asked for is not ours to end.
DRAIN_SCRIPT = f"""{_PREAMBLE}
if [ -e {paths.PUSH_DRAINED} ] || ! nodeagent consul kv get "$1" >/dev/null 2>&1; then
    touch {paths.PUSH_DRAINED}
    sync {paths.PUSH}
elif [ -z "$2" ]; then
    exit 0
fi
nodeagent drain $2
"""
UNDRAIN_SCRIPT = f"""{_PREAMBLE}
if [ -e {paths.PUSH_DRAINED} ]; then
    nodeagent drain --back
    rm {paths.PUSH_DRAINED}
fi
"""
# $2 is the file of the release to install, or "" for the installed one. `systemctl start` waits for
# the restart that `install` has requested, so that any later status is that of the new agent.
INSTALL_SCRIPT = f"""{_PREAMBLE_FOR_KEYS}{_CHECK_UNCHANGED}
sha256sum <node.yaml >>{paths.PUSH_INSTALLED}
sync {paths.PUSH_INSTALLED} {paths.PUSH}
release=$2
set -- install --spec node.yaml
[ ! -e secrets.json ] || set -- "$@" --secrets secrets.json
if [ -n "$release" ]; then
    rm -rf {_UNPACKED_RELEASE}
    mkdir {_UNPACKED_RELEASE}
    SHIV_ROOT={_UNPACKED_RELEASE} python3 "$release" "$@"
else
    nodeagent "$@"
fi
systemctl start {paths.AGENT_UNIT}
"""
# Every push ends with this on a node, so none leaves it drained. The old spec goes before the new
# base comes: together, they would look like a local edit.
FINISH_SCRIPT = f"""{UNDRAIN_SCRIPT}{_CHECK_UNCHANGED}
[ ! -e changed.json ] || {{ sync changed.json; mv changed.json {paths.PUSH_CHANGED}; }}
rm -f {paths.PUSH_OLD_SPEC}
sync {paths.PUSH}
rm -f {paths.PUSH_INSTALLED} {paths.PUSH_OLD_RELEASE}
[ ! -e pushed.yaml ] || {{ sync pushed.yaml; mv pushed.yaml {paths.PUSHED_SPEC}; }}
"""
