"""Recognises what a column holds by its heading, and likewise a key or a variable by its name."""

from __future__ import annotations

import functools
import re

from nodeagent.laptop.machine_lists.rows_and_cells import Kind

# Of the list in a cluster's directory.
TABLE_HEADINGS: tuple[str, ...] = ("NAME", "LOGIN", "ADDRESS", "ROLE")
# Headings are compared in lower case and without separators, so that `Public IPv4`, `PublicIPv4`
# and `public_net.ipv4.ip` are alike. One with any further word, as `gateway_ip`, is Kind.OTHER.
_MACHINE = "(node|server|machine|droplet|instance|vm|vps)"
_ADDRESS = "(ip|add?ress?e?|addr)"
_FILLER = f"({_MACHINE}|{_ADDRESS}|host|v[46]|net|network|swarm|docker|main|primary|s|[0-9])*"
_HEADINGS = {
    Kind.NAME: f"{_MACHINE}?names?|inventoryhostname",
    Kind.MACHINE: _MACHINE,
    Kind.HOST: "host|hostnames?|fqdn|dns(name)?",
    Kind.LOGIN: f"(ssh|login|sshlogin)({_ADDRESS}|host|alias|target)?|alias|ansible(ssh)?host",
    Kind.PUBLIC: f"{_FILLER}(public|extern(al)?|wan){_FILLER}",
    Kind.PRIVATE: f"{_FILLER}(private?|intern(al)?|cluster|advertise|lan|vpc){_FILLER}",
    Kind.ADDRESS: f"{_FILLER}{_ADDRESS}{_FILLER}",
    Kind.USER: "(ansible)?(ssh|login)?user(name)?",
    Kind.PORT: "(ansible)?(ssh)?port",
    Kind.ROLE: "(swarm|node|cluster|nodeagent)?role",
    Kind.TAGS: "(tags?|labels?|groups?)|(tags|labels)?(swarm|node)?(roles?|type)",
}
_MAX_HEADING_LENGTH = 50


@functools.lru_cache(maxsize=1024)
def kind_of(heading: str) -> Kind:
    """Return what a column, a key or a variable of this name holds."""
    letters = re.sub(r"[\W_]+", "", heading.lower())
    if len(letters) <= _MAX_HEADING_LENGTH:
        for kind, pattern in _HEADINGS.items():
            if re.fullmatch(pattern, letters):
                return kind
    return Kind.OTHER


def says_address(heading: str) -> bool:
    """Whether a heading has a word for an address, which `Cluster` or `private_net` has not."""
    return re.search(_ADDRESS, heading.lower()) is not None
