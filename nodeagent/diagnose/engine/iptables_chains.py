"""Checks that the Engine's chains are in iptables.

Another program may remove them under a running Engine, which does not notice.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import TypedDict

from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.engine.bridges import bridge_addresses
from nodeagent.diagnose.engine.daemon_json.read_file import daemon_json_options
from nodeagent.diagnose.engine.docker_info import running_info
from nodeagent.diagnose.engine.findings import BROKEN_WITHOUT_SWARM, REQUIRES_SOCKET, RESTART_ENGINE
from nodeagent.diagnose.engine.read_unit import (
    dockerd_flags_by_name,
    flag_value,
    is_engine_running,
)
from nodeagent.diagnose.network.firewall import read_rules
from nodeagent.shared.findings import Facts, Finding, failure, post_startup_check, warning

MAX_RULES = 50


class Chains(TypedDict, total=False):
    """The Engine's part of iptables; nothing while it is down."""

    chains: list[str]  # `TABLE NAME`
    jumps: list[str]  # into them: `TABLE FROM TO`
    masqueraded: list[str]  # networks


def _engine_chains(context: Context) -> Chains:
    if not context.is_active(paths.ENGINE_UNIT):
        return {}
    chains: list[str] = []
    jumps: set[str] = set()
    masqueraded: list[str] = []
    for table, lines in read_rules.iptables_tables(context).items():
        text = "\n".join(lines)
        chains += [f"{table} {chain}" for chain in re.findall(r"(?m)^:(DOCKER\S*)", text)]
        for chain, target in re.findall(r"(?m)^-A (\S+) .*-j (DOCKER\S*)", text):
            jumps.add(f"{table} {chain} {target}")
        masqueraded += re.findall(r"(?m)^-A POSTROUTING -s (\S+) .*-j MASQUERADE", text)
    return {
        "chains": sorted(chains),
        "jumps": sorted(jumps),
        "masqueraded": masqueraded[:MAX_RULES],
    }


class OtherChains(TypedDict, total=False):
    shown: str  # nft | legacy: the rule set that `iptables` shows
    name: str  # the other one
    chains: int  # how many of the Engine's chains the other one has
    drops: bool  # the other one's FORWARD policy is DROP


def _other_rule_set(context: Context) -> OtherChains:
    """Describe the Engine's chains in the rule set that `iptables` does not show; {} if none.

    The kernel applies two rule sets, nftables and legacy, and `iptables` is a link to the program
    for one of them.
    """
    if not context.is_active(paths.ENGINE_UNIT):
        return {}
    try:
        shown = read_rules.iptables_backend(context)
        other = "legacy" if shown == "nft" else "nft"
        rules = context.output(f"iptables-{other}-save")
    except HostError:  # a system with one of them
        return {}
    chains = re.findall(r"^:DOCKER", rules, re.MULTILINE)
    policy = re.search(r"^:FORWARD DROP", rules, re.MULTILINE)
    return {"shown": shown, "name": other, "chains": len(chains), "drops": policy is not None}


CHAINS = FactSource("engine.firewall", _engine_chains)
OTHER_CHAINS = FactSource("engine.firewall.other", _other_rule_set)


def _check_iptables(facts: Facts) -> Iterator[Finding]:
    """Find rules of the Engine that another program flushed, or that are in another rule set."""
    if not _makes_iptables_rules(facts):
        return
    rules = facts[CHAINS]
    if not rules or not is_engine_running(facts):
        return
    other_rules = facts.known(OTHER_CHAINS)
    if other_rules and other_rules.get("chains"):
        yield _other_rule_set_finding(other_rules, is_moved=not rules["chains"])
        return
    cause = _describe_lost_rules(facts, rules)
    if cause:
        yield failure(
            cause=cause,
            evidence=(
                "iptables-save lacks rules that the Engine adds when it starts",
                "a firewall that is started or reloaded can remove them",
            ),
            fix=RESTART_ENGINE,
            explains=BROKEN_WITHOUT_SWARM,
        )


def _makes_iptables_rules(facts: Facts) -> bool:
    """Whether the Engine manages a firewall, and does so with iptables and not with nftables."""
    options = daemon_json_options(facts)
    if options.get("iptables") is False or flag_value(facts, "iptables") == "false":
        return False
    asked = options.get("firewall-backend") or flag_value(facts, "firewall-backend")
    running = running_info(facts).get("firewall")
    backend = str(running or asked)
    return not backend.startswith("nftables")  # with firewalld: nftables+firewalld


def _describe_lost_rules(facts: Facts, rules: Chains) -> str:
    """Return what no longer works because rules of the Engine are gone; "" if all are there."""
    chains = ("filter DOCKER", "filter DOCKER-USER", "nat DOCKER")
    lost_chains = [chain for chain in chains if chain not in rules["chains"]]
    if lost_chains:
        names = ", ".join(lost_chains)
        return f"the Engine's iptables chains are gone ({names}): containers have no network"
    jumps = rules["jumps"]
    if not any(jump.startswith("filter FORWARD DOCKER") for jump in jumps):
        return "FORWARD no longer jumps to a DOCKER chain: the Engine's iptables rules were flushed"
    bridges = bridge_addresses(facts)
    if bridges and "nat PREROUTING DOCKER" not in jumps:
        return "PREROUTING no longer jumps to DOCKER: published ports do not work"
    is_off_in_file = daemon_json_options(facts).get("ip-masq") is False
    if is_off_in_file or "ip-masq" in dockerd_flags_by_name(facts):
        return ""
    if bridges.get("docker0") and not rules["masqueraded"]:
        return "no rule masquerades docker0 any more: containers do not reach the outside"
    return ""


def _other_rule_set_finding(other: OtherChains, *, is_moved: bool) -> Finding:
    """Return the finding for rules of the Engine in the rule set that `iptables` no longer uses.

    The two sets are nft and legacy. `is_moved` says that the current one has none of its rules.
    """
    current = other["shown"]
    name = other["name"]
    evidence = (f"iptables-{name}-save: {other['chains']} chains of the Engine's",)
    if is_moved:
        return warning(
            cause=f"iptables was switched from {name} to {current} under the running Engine: "
            "networks and ports that it makes now do not work",
            evidence=evidence,
            fix=(f"update-alternatives --set iptables /usr/sbin/iptables-{name}",),
        )
    cause = f"the Engine's rules are in both rule sets of iptables, {current} and {name}"
    fix = ("systemctl reboot",)  # it empties both, and the Engine then fills one
    if not other["drops"]:
        return warning(cause=cause, evidence=evidence, fix=fix)
    return failure(
        cause=f"{cause}: new networks lose all packets",
        evidence=(*evidence,),
        fix=fix,
        explains=BROKEN_WITHOUT_SWARM,
    )


CHECKS = (
    post_startup_check(
        "eng.iptables",
        "engine",
        "the Engine's chains in iptables are there",
        _check_iptables,
        REQUIRES_SOCKET,
    ),
)
