"""Whether containers have what the Engine is to give them: networks, names, ports, room for logs.

Another program may have taken it away under a running Engine, which does not look again: a restart
of the Engine makes most of it anew.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator

from nodeagent import paths
from nodeagent.diagnose.checks.engine_common import (
    LIVE,
    MAX_CHARACTERS,
    RESTART,
    Commands,
    broken,
    config,
    engine_log,
    flag,
    flags,
    is_running,
    running_info,
    running_options,
)
from nodeagent.diagnose.facts.engine import (
    BIG_LOGS,
    BRIDGES,
    CHAINS,
    DNS_ANSWERS,
    KEPT_PORTS,
    LOOPS,
    OTHER_CHAINS,
    PING,
    BridgeNetwork,
    Chains,
    OtherChains,
)
from nodeagent.diagnose.facts.network import BRIDGE_NAMES, CARDS
from nodeagent.diagnose.findings import Check, Facts, Finding, note, settling, warning
from nodeagent.diagnose.step_findings import find_step
from nodeagent.machine.dockerd_flags import NETWORK_STORE
from nodeagent.spec import engine_options

MAX_RESTARTS = 4  # that may be a coincidence; with more, a container ends again and again
STARTING_S = 60.0  # a port that is younger may belong to a container that is just starting


# -- networks


def _iptables(facts: Facts) -> Iterator[Finding]:
    """Find rules of the Engine that another program flushed, or that are in another rule set."""
    if not _makes_iptables_rules(facts):
        return
    rules = facts[CHAINS]
    if not rules or not is_running(facts):
        return
    other_rules = facts.known(OTHER_CHAINS)
    if other_rules and other_rules.get("chains"):
        yield _two_rule_sets(other_rules, is_moved=not rules["chains"])
        return
    cause = _lost_rules(facts, rules)
    if cause:
        chains = len(set(rules["chains"]))
        jumps = len(set(rules["jumps"]))
        yield broken(cause, f"iptables-save: {chains} chains, {jumps} ways into them")


def _makes_iptables_rules(facts: Facts) -> bool:
    """Whether the Engine writes rules, and not to nftables."""
    options = config(facts)
    if options.get("iptables") is False or flag(facts, "iptables") == "false":
        return False
    asked = options.get("firewall-backend") or flag(facts, "firewall-backend")
    running = running_info(facts).get("firewall")
    backend = str(running or asked)
    return not backend.startswith("nftables")  # with firewalld: nftables+firewalld


def _lost_rules(facts: Facts, rules: Chains) -> str:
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
    is_off_in_file = config(facts).get("ip-masq") is False
    if is_off_in_file or "ip-masq" in flags(facts):
        return ""
    if bridges.get("docker0") and not rules["masqueraded"]:
        return "no rule masquerades docker0 any more: containers do not reach the outside"
    return ""


def _two_rule_sets(other: OtherChains, *, is_moved: bool) -> Finding:
    """Return what it means that the Engine's rules are where `iptables` does not look any more.

    `is_moved`: none are where it looks.
    """
    shown = other["shown"]
    name = other["name"]
    evidence = (f"iptables-{name}-save: {other['chains']} chains of the Engine's",)
    if is_moved:
        return warning(
            cause=f"iptables was switched from {name} to {shown} under the running Engine: "
            "networks and ports that it makes now do not work",
            evidence=evidence,
            fix=(f"update-alternatives --set iptables /usr/sbin/iptables-{name}",),
        )
    cause = f"the Engine's rules are in both rule sets of iptables, {shown} and {name}"
    fix = ("systemctl reboot",)  # it empties both, and the Engine then fills one
    if not other["drops"]:
        return warning(cause=cause, evidence=evidence, fix=fix)
    return broken(f"{cause}: new networks lose all packets", *evidence, fix=fix)


def _bridge_addresses(facts: Facts) -> dict[str, list[str]]:
    """Return the addresses of each of Docker's bridges on this machine."""
    cards = facts[CARDS]["cards"]
    return {name: cards[name]["addresses"] for name in cards if name.startswith(BRIDGE_NAMES)}


def _bridge(facts: Facts) -> Iterator[Finding]:
    """Find networks of containers whose bridge was deleted, by a network manager for instance."""
    networks = facts[BRIDGES]["networks"]
    if not is_running(facts) or facts[PING]["state"] != "answers":
        return
    if networks is None:  # the Engine did not list them
        default = config(facts).get("bridge") or flag(facts, "bridge") or "docker0"
        networks = [BridgeNetwork(name="bridge", bridge=str(default))]
    addresses = _bridge_addresses(facts)
    for network in networks:
        bridge = network["bridge"]
        if bridge.startswith(BRIDGE_NAMES) and bridge not in addresses:
            cause = f"the bridge {bridge} of network {network['name']} is gone"
            yield broken(cause, f"ip link show {bridge}")
        elif bridge == "docker0" and not addresses[bridge]:
            yield broken(f"{bridge} has lost its address", f"ip -4 address show {bridge}")


def _dns(facts: Facts) -> Iterator[Finding]:
    """Find DNS servers of containers that do not answer.

    Any answer is fine. 127.0.0.1 never is right: in a container, that is the container itself.
    """
    answers = facts[DNS_ANSWERS]
    running = running_info(facts).get("version", "")
    was_reloaded = engine_log(facts)["reloaded_s"] > 0  # since its start
    if answers and was_reloaded and engine_options.loses_dns_in_reload(running):
        yield Finding(
            cause=f"the Engine was reloaded, and {running} then ignores `dns` for new containers",
            evidence=("docker.service: Got signal to reload configuration",),
            fix=RESTART,
        )
    no_answers = ("loopback", "timeout", "refused", "unreachable")
    silent = {server: answer for server, answer in answers.items() if answer in no_answers}
    for server, answer in silent.items():
        reason = f"which does not answer ({answer})"
        fix: Commands = (f"dig @{server} localhost", "systemctl restart systemd-resolved.service")
        if answer == "loopback":
            reason = "which in a container is the container itself"
            fix = (f"sudoedit {paths.DAEMON_JSON}  # dns",)  # eng.cfg.drift follows
        yield Finding(
            cause=f"containers use the DNS server {server}, {reason}",
            evidence=(f"{paths.DAEMON_JSON}: dns", f"localhost. of {server}: {answer}"),
            fix=fix,
            severity="fail" if len(silent) == len(answers) else "warn",
        )


# -- containers, ports and logs


def _loops(facts: Facts) -> Iterator[Finding]:
    """Find containers that end as soon as they start.

    Their restart policy has the Engine start them for ever. The cause is in the container.
    """
    for container in facts[LOOPS]:
        if container["restarts"] < MAX_RESTARTS:
            continue
        reason = container["error"] or f"exit status {container['status']}"
        if container["is_killed"]:
            reason = "out of memory"
        name = container["name"]
        yield warning(
            cause=f"container {name} keeps exiting: {reason}"[:MAX_CHARACTERS],
            evidence=(f"docker inspect {name}: RestartCount {container['restarts']}",),
            fix=(f"docker logs --tail 20 {shlex.quote(name)}",),
        )


def _ports(facts: Facts) -> Iterator[Finding]:
    """Find ports that the Engine's store keeps for a container that is gone.

    An Engine that is killed while it forgets a container keeps the container's ports, even over
    reboots. While the Engine is stopped, the fix renames what is left of ended containers in the
    store, so that the Engine does not find it. Both names have the same length: the file's format
    needs that.
    """
    store = f"{facts['engine.root']['path']}/{NETWORK_STORE}"
    fix: Commands = (
        "systemctl stop docker.socket docker.service",
        f"sed -i.kept s/bridge-endpoint/bridge-leftover/g {store}",
        "systemctl start docker.service",
    )
    if running_options(facts).get("live-restore"):  # containers and their ports outlive the Engine
        fix = ("IDS=$(docker ps -q); docker stop $IDS", *fix, "docker start $IDS")
    for port, age_s in facts[KEPT_PORTS].items():
        if age_s > STARTING_S:
            evidence = f"docker-proxy has held {port} for {age_s} s, and `docker ps` lacks it"
            yield warning(
                cause=f"the Engine keeps port {port} for a container that is gone",
                evidence=(evidence,),
                fix=fix,
            )


def _logs(facts: Facts) -> Iterator[Finding]:
    """Find logs of more than 1 GiB, and containers that keep older log settings.

    The limits in daemon.json are for containers that are created after they were set.
    """
    for log in facts[BIG_LOGS]:
        size_gib = log["size_bytes"] / (1 << 30)
        name = shlex.quote(log["name"])
        yield warning(
            cause=f"the log of container {log['name']} has {size_gib:.1f} GiB",
            evidence=(log["path"],),
            fix=(f"docker inspect --format '{{{{.HostConfig.LogConfig}}}}' {name}",),
        )
    step = find_step(facts, "engine")
    if step.get("code") == "older-log-settings":
        cause = step.get("detail", step["sentence"])[:MAX_CHARACTERS]
        yield note(cause=cause, fix=("docker ps --all",))


CHECKS = (
    settling(
        "eng.iptables", "engine", "the Engine's chains in iptables are there", _iptables, LIVE
    ),
    settling(
        "eng.bridge", "engine", "the bridges of the Engine's networks are there", _bridge, LIVE
    ),
    settling("eng.dns", "engine", "the DNS servers of containers answer", _dns),
    settling("eng.containers", "engine", "no container keeps exiting", _loops, LIVE),
    Check("eng.ports", "engine", "ports of containers that are gone are free", _ports, LIVE),
    Check("eng.log", "engine", "no container's log is bigger than 1 GiB", _logs),
)
