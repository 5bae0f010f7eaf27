"""The checks of the Engine's network: its chains in iptables, its bridges and its option `dns`."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterator
from typing import TypedDict

from nodeagent.agent.steps.dns import ADDRESS
from nodeagent.core import paths
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import HostError
from nodeagent.core.json_text import nested_object
from nodeagent.diagnose.collect import Context, FactSource, retry_on_timeout
from nodeagent.diagnose.engine.daemon import PING
from nodeagent.diagnose.engine.facts import (
    BROKEN_WITHOUT_SWARM,
    REQUIRES_SOCKET,
    RESTART_ENGINE,
    daemon_json_options,
    daemon_options,
    dockerd_flags_by_name,
    engine_log,
    flag_value,
    is_engine_running,
    running_info,
    try_engine_query,
)
from nodeagent.diagnose.network.address import BRIDGE_NAMES, INTERFACES
from nodeagent.machine.model import JsonObject
from nodeagent.shared.findings import Facts, Finding, failure, post_startup_check, warning
from nodeagent.shared.firewall.rule_sets import iptables_backend, iptables_tables
from nodeagent.shared.fixes import Fixes, restarts, safe
from nodeagent.spec import daemon_json

# -- iptables chains

MAX_RULES = 50


class Chains(TypedDict, total=False):
    """The Engine's chains and rules in iptables; empty while the Engine is down."""

    chains: list[str]  # `TABLE NAME`
    jumps: list[str]  # into them: `TABLE FROM TO`
    masqueraded: list[str]  # networks


def _engine_chains(context: Context) -> Chains:
    if not context.is_active(paths.ENGINE_UNIT):
        return {}
    chains: list[str] = []
    jumps: set[str] = set()
    masqueraded: list[str] = []
    for table, lines in iptables_tables(context).items():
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
        shown = iptables_backend(context)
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
    """Find rules of the Engine that another program flushed, or that are in another rule set.

    A running Engine does not notice when its rules are removed.
    """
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
    bridges = _bridge_addresses(facts)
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

    The two sets are nft and legacy. With `is_moved`, the current set has none of these rules.
    """
    current = other["shown"]
    name = other["name"]
    evidence = (f"iptables-{name}-save: {other['chains']} chains of the Engine's",)
    if is_moved:
        program = f"/usr/sbin/iptables-{name}"
        return warning(
            cause=f"iptables was switched from {name} to {current} under the running Engine: "
            "networks and ports that it makes now do not work",
            evidence=evidence,
            fix=(safe(shell_command("update-alternatives", "--set", "iptables", program)),),
        )
    cause = f"the Engine's rules are in both rule sets of iptables, {current} and {name}"
    fix = (restarts("systemctl reboot"),)  # it empties both, and the Engine then fills one
    if not other["drops"]:
        return warning(cause=cause, evidence=evidence, fix=fix)
    return failure(
        cause=f"{cause}: new networks lose all packets",
        evidence=evidence,
        fix=fix,
        explains=BROKEN_WITHOUT_SWARM,
    )


# -- Bridges


class BridgeNetwork(TypedDict):
    name: str
    bridge: str  # the name of its interface


class Bridges(TypedDict):
    networks: list[BridgeNetwork] | None  # None where the Engine does not list them


def _bridge_networks(context: Context) -> Bridges:
    """Return the networks that need a bridge; the source `net.cards` lists the existing bridges."""
    networks = try_engine_query(context, "/networks", driver=["bridge"])
    if networks is None:
        return {"networks": None}
    return {"networks": [_bridge_network(network) for network in networks]}


def _bridge_network(network: JsonObject) -> BridgeNetwork:
    """Return a network with its bridge's name, which the Engine generates unless it was given."""
    name = network["Name"]
    bridge = nested_object(network, "Options").get("com.docker.network.bridge.name")
    if not bridge:
        bridge = name if name == "docker_gwbridge" else f"br-{network['Id'][:12]}"
    return {"name": name, "bridge": bridge}


BRIDGES = FactSource("engine.bridges", _bridge_networks)


def _bridge_addresses(facts: Facts) -> dict[str, list[str]]:
    """Return the addresses of each of Docker's bridges on this machine."""
    interfaces = facts[INTERFACES]["cards"]
    return {
        name: interfaces[name]["addresses"] for name in interfaces if name.startswith(BRIDGE_NAMES)
    }


def _check_bridges(facts: Facts) -> Iterator[Finding]:
    """Find networks of containers whose bridge was deleted, by a network manager for instance."""
    networks = facts[BRIDGES]["networks"]
    if not is_engine_running(facts) or facts[PING]["state"] != "answers":
        return
    if networks is None:  # the Engine did not list them
        default = (
            daemon_json_options(facts).get("bridge") or flag_value(facts, "bridge") or "docker0"
        )
        networks = [BridgeNetwork(name="bridge", bridge=str(default))]
    addresses = _bridge_addresses(facts)
    for network in networks:
        bridge = network["bridge"]
        if bridge.startswith(BRIDGE_NAMES) and bridge not in addresses:
            cause = f"the bridge {bridge} of network {network['name']} is gone"
            yield failure(
                cause=cause,
                evidence=(shell_command("ip", "link", "show", bridge),),
                fix=RESTART_ENGINE,
                explains=BROKEN_WITHOUT_SWARM,
            )
        elif bridge == "docker0" and not addresses[bridge]:
            yield failure(
                cause=f"{bridge} has lost its address",
                evidence=(shell_command("ip", "-4", "address", "show", bridge),),
                fix=RESTART_ENGINE,
                explains=BROKEN_WITHOUT_SWARM,
            )


# -- The `dns` option

DNS_TIMEOUT_S = 0.35
MAX_DNS_SERVERS = 2  # each may be queried twice


def _probe_dns_servers(context: Context) -> dict[str, str]:
    """Return what each DNS server listed in daemon.json answers.

    A `loopback` server is not queried: in a container, that address is not this machine.
    """
    servers = daemon_options(context).get("dns")
    if not isinstance(servers, list):
        return {}
    answers = {}
    for server in servers[:MAX_DNS_SERVERS]:
        try:
            is_loopback = ipaddress.ip_address(server).is_loopback
        except ValueError:
            continue
        if is_loopback:
            answers[server] = "loopback"
            continue
        query = (server, 53, "localhost.", "A", DNS_TIMEOUT_S)
        answers[server] = retry_on_timeout(context.probes.query_dns, *query)
    return answers


DNS_ANSWERS = FactSource("engine.dns", _probe_dns_servers)


def _check_dns(facts: Facts) -> Iterator[Finding]:
    """Find DNS servers of containers that do not answer.

    Any answer is fine. 127.0.0.1 is never right: in a container, that is the container itself.
    """
    answers = facts[DNS_ANSWERS]
    running = running_info(facts).get("version", "")
    was_reloaded = engine_log(facts)["reloaded_s"] > 0  # since its start
    if answers and was_reloaded and daemon_json.loses_dns_in_reload(running):
        yield failure(
            cause=f"the Engine was reloaded, and {running} then ignores `dns` for new containers",
            evidence=("docker.service: Got signal to reload configuration",),
            fix=RESTART_ENGINE,
        )
    no_answers = ("loopback", "timeout", "refused", "unreachable")
    silent = {server: answer for server, answer in answers.items() if answer in no_answers}
    for server, answer in silent.items():
        reason = f"which does not answer ({answer})"
        # After the edit, eng.cfg.drift advises the restart.
        fix: Fixes = (safe(f"sudoedit {paths.DAEMON_JSON}", comment="dns"),)
        if answer == "loopback":
            reason = "which in a container is the container itself"
        elif server == ADDRESS:
            fix = (restarts("systemctl restart systemd-resolved.service"),)
        yield Finding(
            cause=f"containers use the DNS server {server}, {reason}",
            evidence=(f"{paths.DAEMON_JSON}: dns", f"localhost. of {server}: {answer}"),
            fix=fix,
            severity="fail" if len(silent) == len(answers) else "warn",
        )


CHECKS = (
    post_startup_check(
        "eng.iptables",
        "engine",
        "the Engine's iptables chains exist",
        _check_iptables,
        REQUIRES_SOCKET,
    ),
    post_startup_check(
        "eng.bridge",
        "engine",
        "the bridges of the Engine's networks exist",
        _check_bridges,
        REQUIRES_SOCKET,
    ),
    post_startup_check("eng.dns", "engine", "the DNS servers of containers answer", _check_dns),
)
