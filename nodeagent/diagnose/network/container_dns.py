"""Resolves a name as a container does, with its network, its resolv.conf and its hosts file."""

from __future__ import annotations

from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.engine.containers import container_directory

TIMEOUT_S = 4.0  # an attempt waits for 1 s
# $1 is a container's directory, $2 its process, $3 the name, $4 the attempts, $5 the services.
_SCRIPT = """
mount --bind "$1/resolv.conf" /etc/resolv.conf && mount --bind "$1/hosts" /etc/hosts || exit 0
export RES_OPTIONS="timeout:1 attempts:$4"
exec nsenter --target "$2" --net getent -s "hosts:$5" ahostsv4 "$3"
"""


def resolve_in_container(
    context: Context, container_id: str, pid: int, name: str, *, services: str, attempts: int
) -> list[str]:
    """Return a name's IPv4 addresses; [] if the container's files cannot be used.

    `services` are those of nsswitch.conf(5). Raises HostError, which for a name without an address
    is CommandFailed with the exit status 2 of getent(1).
    """
    directory = container_directory(context, container_id)
    script = ("sh", "-c", _SCRIPT, "sh", directory, str(pid), name, str(attempts), services)
    output = context.probes.run("unshare", "--mount", *script, timeout_s=TIMEOUT_S)
    return sorted({line.split()[0] for line in output.splitlines() if line.strip()})
