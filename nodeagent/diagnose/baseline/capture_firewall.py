"""Captures the subjects `iptables` and `nft`: all firewall rules except the Engine's own."""

from __future__ import annotations

import re
from collections import Counter

from nodeagent.diagnose.baseline.capture_host import MAX_ITEMS
from nodeagent.diagnose.baseline.compare_snapshots import Item, Items
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.network.firewall import read_rules

# As Engines 20.10 to 29 write them: moby libnetwork/drivers/bridge, and its service_linux.go.
_ENGINE_RULES = (
    r"-N DOCKER",
    r"-A \S+ .*-j DOCKER\S*$",
    r"-A DOCKER\S* -j RETURN$",
    r"-A DOCKER-INGRESS .*-j (ACCEPT|DNAT)",
    r"-A DOCKER(?!-USER)\S* .*-[io] BRIDGE ",
    r"-A DOCKER .*-j DNAT",
    r"-A FORWARD .*-[io] BRIDGE .*-j ACCEPT$",
    r"-A FORWARD -i (?P<bridge>BRIDGE) -o (?P=bridge) -j DROP$",
    r"-A POSTROUTING .*-o BRIDGE .*-j MASQUERADE$",
    r"-A POSTROUTING -s (?P<own>\S+) -d (?P=own) .*-j MASQUERADE$",
    r"-A PREROUTING -d \S+ ! -i (BRIDGE|lo) .*-j DROP$",
    r"-A (IN|OUT)PUT .*--dport 4789 .*-m (u32|bpf|policy)",
    r"-A OUTPUT .*--comment nodeagent ",  # by agent/steps/swarm_state.py
)


def iptables(context: Context) -> Items:
    """Return each rule and chain, named by the command that creates it.

    A rule's `detail` is its position in the chain. A chain's policy is an item with a value; the
    default policy, ACCEPT, is left out.
    """
    names = [path.split("/")[-2] for path in context.probes.glob("/sys/class/net/*/bridge")]
    bridge = "|".join(("docker0", "docker_gwbridge", "br-[0-9a-f]{12}", *map(re.escape, names)))
    engine_rule = re.compile("|".join(_ENGINE_RULES).replace("BRIDGE", f"(?:{bridge})"))
    items: Items = {}
    default, *legacy = read_rules.ipv4_programs(context)
    for program in (default, "ip6tables", *legacy):
        for table, lines in read_rules.iptables_tables(context, program).items():
            _add_table(items, f"{program} -t {table}", lines, engine_rule)
    return items


def _add_table(items: Items, command: str, lines: list[str], engine_rule: re.Pattern[str]) -> None:
    positions: Counter[str] = Counter()
    for line in lines:
        chain, _, rest = line.removeprefix("-A ").partition(" ")
        if line.startswith("-A "):
            positions[chain] += 1
            if not engine_rule.match(line) and len(items) < MAX_ITEMS:
                items[f"{command} {line}"] = Item(detail=str(positions[chain]))
        elif rest.startswith("DROP "):
            items[f"{command} -P {chain[1:]}"] = Item("DROP")
        elif rest.startswith("- ") and not engine_rule.match(f"-N {chain[1:]}"):
            items[f"{command} -N {chain[1:]}"] = Item()


def nftables(context: Context) -> Items:
    """Return `table …`, `chain …` and `rule …` of the tables that iptables does not show.

    A chain's value is its hook and policy; a rule's `detail` is the handle needed to delete it.
    """
    has_nft = context.probes.glob("/usr/*bin/nft")
    listing = ("nft", "--handle", "--stateless", "--terse", "list", "ruleset")
    rules = context.probes.run(*listing) if has_nft else ""
    items = {}
    table = chain = ""
    for line in rules.splitlines()[: MAX_ITEMS * 5]:
        text, _, handle = line.strip().partition(" # handle ")
        if line.startswith("table "):
            table = " ".join(text.split()[1:3])
        if not read_rules.is_third_party_table(table) or text.startswith("#"):
            continue
        if line.startswith("table "):
            items[f"table {table}"] = Item()
        elif text.startswith("chain "):
            chain = f"{table} {text.split()[1]}"
        elif line == "\t}":
            chain = ""
        elif chain and text.startswith("type "):
            items[f"chain {chain}"] = Item(text)
        elif chain and handle:
            items[f"rule {chain} {text}"] = Item(detail=handle)
    return items
