"""Finds out from /etc/resolv.conf and /etc/nsswitch.conf which DNS servers this machine uses.

The functions take the files' texts and have no side effects. The step `dns` reads the files through
`Host`, and `diagnose` through its probes; both have them interpreted here.
"""

from __future__ import annotations

import re

# glibc, and resolvers that imitate it, use at most this many servers (resolv.conf(5), MAXNS).
MAX_SERVERS = 3
# The addresses of systemd-resolved's stub listener (systemd-resolved.service(8)).
STUB_SERVERS = ("127.0.0.53", "127.0.0.54")
# As glibc reads it: the keyword begins the line, and the address ends at a space or a comment.
NAMESERVER = re.compile(r"^nameserver[ \t]+([^\s;#]+)", re.MULTILINE)

DnsServers = tuple[str, ...]  # their addresses, in the order in which they are queried


def parse_nameservers(resolv_conf: str | None) -> DnsServers:
    """Return the servers that resolv.conf names, which may be more than MAX_SERVERS.

    `resolv_conf` is None if the file is missing.
    """
    addresses = NAMESERVER.findall(resolv_conf or "")
    return tuple(addresses)


def is_resolved_configured(
    *, has_stub: bool, resolv_conf: str | None, nsswitch: str | None
) -> bool:
    """Whether the machine's programs resolve names through systemd-resolved.

    They do so through the address of its stub in resolv.conf, or through the module `resolve` in
    nsswitch.conf (nss-resolve(8)). `has_stub` says whether systemd-resolved has written its
    stub-resolv.conf: without that file it has not run since boot, and cannot be queried.
    """
    if not has_stub:
        return False
    hosts_line = re.search(r"^hosts:([^#\n]*)", nsswitch or "", re.MULTILINE)
    modules = hosts_line[1].split() if hosts_line else []
    if "resolve" in modules:
        return True
    servers = parse_nameservers(resolv_conf)
    return any(server in STUB_SERVERS for server in servers)
