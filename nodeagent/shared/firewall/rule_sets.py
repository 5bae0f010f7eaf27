"""Lists the rules of a machine's firewall: those of both kinds of iptables, and of nftables."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterable
from typing import Protocol

from nodeagent.core import paths
from nodeagent.core.errors import HostError

LEGACY_TABLES = "/proc/net/ip_tables_names"  # those that are in use
_IPTABLES_OR_ENGINE_TABLE = re.compile(r"ip6? (filter|nat|mangle|raw|security|docker-bridges)$")
# iptables-save leaves out the rules that were added to its tables with nft, with this comment.
_INCOMPATIBLE = re.compile(r"(?m)^# Table `(\w+)' .*incompatible")

NFT_LOADER = "nft -f -"
# The files from which netfilter-persistent.service and nftables.service load rules at boot.
SAVED_IPTABLES = "/etc/iptables/rules.v4"
SAVED_NFTABLES = "/etc/nftables.conf"


class Machine(Protocol):
    def output(self, *command: str) -> str:
        """Return a command's output; raises HostError if it fails."""

    def read_text(self, path: object) -> str:
        """Return a file's content; "" if it does not exist."""


def iptables_tables(machine: Machine, program: str = "iptables") -> dict[str, list[str]]:
    """Return each table's chains (`:INPUT DROP [0:0]`) and rules (`-A INPUT …`), by its name."""
    tables: dict[str, list[str]] = {}
    lines: list[str] = []
    for line in machine.output(f"{program}-save").splitlines():
        if line.startswith("*"):
            lines = tables.setdefault(line[1:], [])
        elif line.startswith((":", "-")):
            lines.append(line)
    return tables


def iptables_backend(machine: Machine) -> str:
    """Return which of the kernel's two rule sets `iptables` shows: nft | legacy."""
    return "nft" if "nf_tables" in machine.output("iptables", "--version") else "legacy"


def ipv4_programs(machine: Machine) -> list[str]:
    """Return the iptables program for each of the kernel's rule sets that is in use.

    Listing the legacy rule set where it is not in use would load its kernel modules.
    """
    if machine.read_text(LEGACY_TABLES) and iptables_backend(machine) == "nft":
        return ["iptables", "iptables-legacy"]
    return ["iptables"]


def is_third_party_table(table: str) -> bool:
    """Whether a table (`FAMILY NAME`) belongs to none of iptables, the Engine and nodeagent."""
    return (
        not _IPTABLES_OR_ENGINE_TABLE.match(table)
        and table.removeprefix("inet ") not in paths.PORTS_TABLES
    )


def rules_by_loader(machine: Machine) -> dict[str, str]:
    """Return all IPv4 rules that can be listed, by the command that loads them."""
    rules = {}
    with contextlib.suppress(HostError):
        for program in ipv4_programs(machine):
            rules[f"{program}-restore"] = machine.output(f"{program}-save")
    with contextlib.suppress(HostError):
        tables = nft_tables(machine.output("nft", "list", "ruleset"))
        texts = [text for name, text in tables.items() if is_third_party_table(name)]
        for name in _INCOMPATIBLE.findall(rules.get("iptables-restore", "")):
            listed = iptables_tables(machine).get(name, ())
            chains = [line[1:].split()[0] for line in listed if line.startswith(":")]
            texts.append(_without_chains(tables.get(f"ip {name}", ""), chains))
        third_party = "\n".join(texts)
        if third_party:  # a table with an owner would be deleted when the loader exits
            rules[NFT_LOADER] = re.sub(r"(?m)^\s*flags owner.*$", "", third_party)
    return rules


def _without_chains(table: str, chains: Iterable[str]) -> str:
    for chain in chains:
        table = re.sub(rf"(?ms)^\tchain {re.escape(chain)} \{{.*?^\t\}}", "", table)
    return table


def listing_error(machine: Machine) -> str:
    """Return why `rules_by_loader` lacks rules that this machine may have; "" if it has all."""
    try:
        if _INCOMPATIBLE.search(machine.output("iptables-save")):
            machine.output("nft", "list", "ruleset")
    except HostError as error:
        return str(error)
    return ""


def nft_tables(ruleset: str) -> dict[str, str]:
    """Return the text of each table in the output of `nft list`, by `FAMILY NAME`."""
    tables = re.finditer(r"(?ms)^table (\S+ \S+) \{.*?^\}", ruleset)
    return {table[1]: table[0] for table in tables}


def read_saved(machine: Machine) -> dict[str, str]:
    """Return the text of each file with saved rules, by its path; "" if it does not exist."""
    return {path: machine.read_text(path) for path in (SAVED_IPTABLES, SAVED_NFTABLES)}
