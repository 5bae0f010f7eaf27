"""Checks what the Engine provides for containers: networks, DNS, ports, and limits for logs.

Another program may remove such things under a running Engine, which does not notice. A restart of
the Engine recreates most of them.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator

from nodeagent.core import paths
from nodeagent.core.short_text import shorten
from nodeagent.diagnose.agent.step_findings import find_step
from nodeagent.diagnose.engine.config_facts import DATA_ROOT
from nodeagent.diagnose.engine.facts import (
    BIG_LOGS,
    BRIDGES,
    CHAINS,
    DNS_ANSWERS,
    LEAKED_PORTS,
    OTHER_CHAINS,
    PING,
    RESTART_LOOPS,
    BridgeNetwork,
    Chains,
    OtherChains,
)
from nodeagent.diagnose.engine.helpers import (
    BROKEN_WITHOUT_SWARM,
    MAX_QUOTING_CAUSE_LENGTH,
    REQUIRES_SOCKET,
    RESTART_ENGINE,
    Commands,
    daemon_json_options,
    dockerd_flags_by_name,
    engine_log,
    flag_value,
    is_engine_running,
    running_info,
)
from nodeagent.diagnose.network.facts import BRIDGE_NAMES, INTERFACES
from nodeagent.machine.docker.dockerd_command_line import NETWORK_DB
from nodeagent.shared.findings import (
    Check,
    Facts,
    Finding,
    failure,
    note,
    post_startup_check,
    warning,
)
from nodeagent.spec import daemon_json_merge

CRASH_LOOP_RESTARTS = 4  # fewer may be a coincidence
CONTAINER_START_S = 60.0  # a port that is younger may belong to a container that is just starting


# -- networks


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
                evidence=(f"ip link show {bridge}",),
                fix=RESTART_ENGINE,
                explains=BROKEN_WITHOUT_SWARM,
            )
        elif bridge == "docker0" and not addresses[bridge]:
            yield failure(
                cause=f"{bridge} has lost its address",
                evidence=(f"ip -4 address show {bridge}",),
                fix=RESTART_ENGINE,
                explains=BROKEN_WITHOUT_SWARM,
            )


def _check_dns(facts: Facts) -> Iterator[Finding]:
    """Find DNS servers of containers that do not answer.

    Any answer is fine. 127.0.0.1 never is right: in a container, that is the container itself.
    """
    answers = facts[DNS_ANSWERS]
    running = running_info(facts).get("version", "")
    was_reloaded = engine_log(facts)["reloaded_s"] > 0  # since its start
    if answers and was_reloaded and daemon_json_merge.loses_dns_in_reload(running):
        yield failure(
            cause=f"the Engine was reloaded, and {running} then ignores `dns` for new containers",
            evidence=("docker.service: Got signal to reload configuration",),
            fix=RESTART_ENGINE,
        )
    no_answers = ("loopback", "timeout", "refused", "unreachable")
    silent = {server: answer for server, answer in answers.items() if answer in no_answers}
    for server, answer in silent.items():
        reason = f"which does not answer ({answer})"
        fix: Commands = ("systemctl restart systemd-resolved.service",)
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


def _check_crash_loops(facts: Facts) -> Iterator[Finding]:
    """Find containers that exit as soon as they start.

    Their restart policy has the Engine start them for ever. The cause is inside the container.
    """
    for container in facts[RESTART_LOOPS]:
        if container["restarts"] < CRASH_LOOP_RESTARTS:
            continue
        reason = container["error"] or f"exit status {container['status']}"
        if container["is_killed"]:
            reason = "out of memory"
        name = container["name"]
        yield warning(
            cause=shorten(f"container {name} keeps exiting: {reason}", MAX_QUOTING_CAUSE_LENGTH),
            evidence=(f"docker inspect {name}: RestartCount {container['restarts']}",),
            look=(f"docker logs --tail 20 {shlex.quote(name)}",),
        )


def _check_leaked_ports(facts: Facts) -> Iterator[Finding]:
    """Find ports that the Engine's network database keeps for a container that is gone.

    An Engine that is killed while it removes a container keeps the container's ports, even across
    reboots.
    """
    database = f"{facts[DATA_ROOT]['path']}/{NETWORK_DB}"
    for port, age_s in facts[LEAKED_PORTS].items():
        if age_s > CONTAINER_START_S:
            evidence = f"docker-proxy has held {port} for {age_s} s, and `docker ps` lacks it"
            yield warning(
                cause=f"the Engine keeps port {port} for a container that is gone",
                evidence=(evidence, f"the Engine still has its endpoint in {database}"),
                look=("ps -o args= -C docker-proxy",),
            )


def _check_logs(facts: Facts) -> Iterator[Finding]:
    """Find logs of more than 1 GiB, and containers that keep older log settings.

    The limits in daemon.json are for containers that are created after they were set.
    """
    for log in facts[BIG_LOGS]:
        size_gib = log["size_bytes"] / (1 << 30)
        name = shlex.quote(log["name"])
        yield warning(
            cause=f"the log of container {log['name']} has {size_gib:.1f} GiB",
            evidence=(log["path"], "a container gets new log limits only when it is created again"),
            look=(f"docker inspect --format '{{{{.HostConfig.LogConfig}}}}' {name}",),
        )
    step = find_step(facts, "engine")
    if step.get("code") == "older-log-settings":
        cause = shorten(step.get("detail", step["sentence"]), MAX_QUOTING_CAUSE_LENGTH)
        yield note(cause=cause, look=("docker ps --all",))


CHECKS = (
    post_startup_check(
        "eng.iptables",
        "engine",
        "the Engine's chains in iptables are there",
        _check_iptables,
        REQUIRES_SOCKET,
    ),
    post_startup_check(
        "eng.bridge",
        "engine",
        "the bridges of the Engine's networks are there",
        _check_bridges,
        REQUIRES_SOCKET,
    ),
    post_startup_check("eng.dns", "engine", "the DNS servers of containers answer", _check_dns),
    post_startup_check(
        "eng.containers",
        "engine",
        "no container keeps exiting",
        _check_crash_loops,
        REQUIRES_SOCKET,
    ),
    Check(
        "eng.ports",
        "engine",
        "ports of containers that are gone are free",
        _check_leaked_ports,
        REQUIRES_SOCKET,
    ),
    Check("eng.log", "engine", "no container's log is bigger than 1 GiB", _check_logs),
)
