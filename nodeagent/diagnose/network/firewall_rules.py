"""Reads the firewall's rules for all sources of facts, so that each program is run only once.

A function raises HostError if its program fails or is not installed.
"""

from __future__ import annotations

import re

from nodeagent.core import paths
from nodeagent.diagnose.collect import Context

LEGACY_TABLES = "/proc/net/ip_tables_names"  # those that are in use
_IPTABLES_OR_ENGINE_TABLE = re.compile(r"ip6? (filter|nat|mangle|raw|security|docker-bridges)$")


def iptables_tables(context: Context, program: str = "iptables") -> dict[str, list[str]]:
    """Return each table's chains (`:INPUT DROP [0:0]`) and rules (`-A INPUT …`), by its name."""
    tables: dict[str, list[str]] = {}
    lines: list[str] = []
    for line in context.output(f"{program}-save").splitlines():
        if line.startswith("*"):
            lines = tables.setdefault(line[1:], [])
        elif line.startswith((":", "-")):
            lines.append(line)
    return tables


def iptables_backend(context: Context) -> str:
    """Return which of the kernel's two rule sets `iptables` shows: nft | legacy."""
    return "nft" if "nf_tables" in context.output("iptables", "--version") else "legacy"


def ipv4_programs(context: Context) -> list[str]:
    """Return the iptables program for each of the kernel's rule sets that is in use.

    Listing the legacy rule set where it is not in use would load its kernel modules.
    """
    if context.read_text(LEGACY_TABLES) and iptables_backend(context) == "nft":
        return ["iptables", "iptables-legacy"]
    return ["iptables"]


def is_third_party_table(table: str) -> bool:
    """Whether a table (`FAMILY NAME`) belongs to none of iptables, the Engine and nodeagent."""
    return (
        not _IPTABLES_OR_ENGINE_TABLE.match(table)
        and table.removeprefix("inet ") not in paths.PORTS_TABLES
    )
