"""The Engine: its options, and whether it answers."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from nodeagent.core import paths
from nodeagent.diagnose.engine.facts import parse_daemon_json
from tests.unit.diagnose.cases import Case
from tests.unit.diagnose.cases.host import at, paused_at
from tests.unit.diagnose.cases.units import failed

REFUSES = "unable to configure the Docker daemon with file /etc/docker/daemon.json: "
NO_SUCH = f"{REFUSES}the following directives don't match any configuration option: "
DEAD = {
    "units": lambda units: {
        **units,
        "docker.service": {**units["docker.service"], "ActiveState": "failed"},
    },
    "engine.socket": {"state": "inactive"},
    "engine.info": {},
    "engine.firewall": {},
    "engine.loops": [],
}
HUNG = {"engine.socket": {"state": "timeout"}, "engine.info": {}}


NO_RULES: dict[str, Any] = {"chains": [], "jumps": [], "masqueraded": []}
NFT = {"shown": "legacy", "name": "nft", "chains": 8, "drops": True}


def file(text: str) -> Callable[[Any], Any]:
    return lambda facts: {**facts, **parse_daemon_json(text)}


def plus(**more: Any) -> Callable[[Any], Any]:
    return lambda facts: {**facts, **more}


def options(**more: Any) -> Callable[[Any], Any]:
    """More options in daemon.json; a name's `_` is a `-`."""
    named = {name.replace("_", "-"): value for name, value in more.items()}
    return lambda facts: {**facts, "options": {**facts["options"], **named}}


def fresh(**more: Any) -> Callable[[Any], Any]:
    """More options, in a file that the Engine has not read."""
    return lambda facts: {**options(**more)(facts), "mtime_s": facts["mtime_s"] + 1e5}


def log_lines(*lines: str) -> dict[str, Any]:
    return {"lines": list(lines), "reloaded_s": 0.0}


def parse(name: str, text: str, cause: str, role: str = "server") -> Case:
    return Case(name, "eng.cfg.parse", cause, {**DEAD, "engine.file": file(text)}, role)


def value(name: str, cause: str, **more: Any) -> Case:
    return Case(name, "eng.cfg.value", cause, {**DEAD, "engine.file": fresh(**more)})


def refused(name: str, check: str, words: str, **more: Any) -> Case:
    """`dockerd --validate` refuses these options, in the words of Engine 26.1."""
    changes = {"engine.program": plus(refusal=f"{REFUSES}{words}"), "engine.file": fresh(**more)}
    return Case(name, check, words, {**DEAD, **changes})


def flags(**values: str) -> Callable[[Any], Any]:
    more = {
        name.replace("_", "-"): {"values": [value], "place": "/etc/default/docker"}
        for name, value in values.items()
    }
    return lambda facts: {**facts, "flags": {**facts["flags"], **more}}


CANDIDATE = paused_at("engine", "due", f"write {paths.OPTIONS_CANDIDATE}")


def without_docker0(facts: dict[str, Any]) -> dict[str, Any]:
    cards = {name: card for name, card in facts["cards"].items() if name != "docker0"}
    return {**facts, "cards": cards}


PARSING = (
    parse("trailing-comma", '{\n "debug": true,\n}\n', "trailing comma (line 2, column 15)"),
    parse("comma-in-list", '{"dns": ["1.1.1.1", ]}', "trailing comma (line 1, column 19)"),
    parse("html", "<!DOCTYPE html>\n<html>", "holds HTML"),
    parse("comment", '{\n // mine\n "debug": true}', "at '/' (line 2, column 2)"),
    parse("single-quotes", "{'debug': true}", 'in double quotes at "\'" (line 1, column 2)'),
    parse(
        "missing-comma", '{"debug": true\n "ipv6": true}', "Expecting ',' delimiter at '\"' (line 2"
    ),
    parse("cut-off", '{"debug": true, "dns": ["1.1.1.1"', "at its end"),
    parse("open-string", '{"debug": "true', "Unterminated string"),
    parse("line-break", '{"bip": "10.0.0\n"}', "control character at '\\n'"),
    parse("nan", '{"mtu": NaN}', "NaN"),
    parse("utf-16", "\ufffd\ufffd{\0}\0", "UTF-8"),
    parse("list", '["debug"]', "no JSON object"),
    parse("extra", '{"debug": true} x', "Extra data at 'x'"),
    parse("empty", "", "is empty", "classic"),
    parse("mark", '\ufeff{"debug": true}', "byte-order mark", "classic"),
    Case(
        "directory",
        "eng.cfg.parse",
        "is a directory",
        {**DEAD, "engine.file": {"state": "directory"}},
    ),
    Case(
        "unreadable",
        "eng.cfg.parse",
        "Input/output error",
        {**DEAD, "engine.file": {"state": "unreadable", "why": "Input/output error"}},
    ),
    Case("twice", "eng.cfg.parse", "gives dns twice", {"engine.file": plus(twice=["dns"])}),
)
CONFIG = (
    Case(
        "log-opts-number",
        "eng.cfg.type",
        "max-file is 3",
        {**DEAD, "engine.file": fresh(log_opts={"max-file": 3})},
    ),
    Case("dns-text", "eng.cfg.type", "a list", {**DEAD, "engine.file": fresh(dns="1.1.1.1")}),
    Case("mtu-text", "eng.cfg.type", "a whole number", {**DEAD, "engine.file": fresh(mtu="1500")}),
    Case("bool-text", "eng.cfg.type", "true or false", {**DEAD, "engine.file": fresh(debug="yes")}),
    Case(
        "labels",
        "eng.cfg.type",
        "labels has 1, which needs quotes",
        {**DEAD, "engine.file": fresh(labels=[1])},
    ),
    Case(
        "misspelt",
        "eng.cfg.unknown",
        "did you mean log-driver?",
        {**DEAD, "engine.file": fresh(log_drivr="local")},
    ),
    Case(
        "misspelt-and-still-running",
        "eng.cfg.unknown",
        "did you mean registry-mirrors?",
        {"engine.file": fresh(registry_mirors=["https://mirror.example"])},
    ),
    refused(
        "text-for-a-number",
        "eng.cfg.type",
        "json: cannot unmarshal string into Go struct field Config.mtu of type int",
        mtu="1500",
    ),
    Case(
        "unknown-by-its-own-message",
        "eng.cfg.unknown",
        "any configuration option: dns-opts",
        {
            **DEAD,
            "engine.program": plus(version="29.7.2", refusal=f"{NO_SUCH}dns-opts"),
            "engine.file": fresh(dns_opts=["ndots:1"], default_stop_timeout=5),
        },
    ),
    Case(
        "hosts-twice",
        "eng.cfg.flags",
        "hosts is given twice",
        {**DEAD, "engine.file": fresh(hosts=["unix:///run/docker.sock"])},
    ),
    Case(
        "default-docker",
        "eng.cfg.flags",
        "/etc/default/docker",
        {**DEAD, "engine.file": fresh(mtu=1400), "engine.unit": flags(mtu="1400")},
    ),
    Case(
        "other-file",
        "eng.cfg.flags",
        "another file",
        {"engine.unit": flags(config_file="/etc/docker/mine.json")},
    ),
    Case(
        "log-opt",
        "eng.cfg.logopts",
        "log-opts max-sizes is unknown",
        {**DEAD, "engine.file": fresh(log_opts={"max-sizes": "10m"})},
    ),
    Case(
        "log-driver",
        "eng.cfg.logopts",
        "no Docker Engine has",
        {**DEAD, "engine.file": fresh(log_driver="jsonfile", log_opts={})},
    ),
    Case(
        "log-opt-by-the-engine's-message",
        "eng.cfg.logopts",
        "unknown log opt 'max-size' for syslog",
        {
            **DEAD,
            "engine.file": options(log_driver="syslog", log_opts={"max-size": "1m"}),
            "engine.record": plus(options={}),
            "engine.log": log_lines(
                "failed to start daemon: failed to set log opts: "
                "unknown log opt 'max-size' for syslog log driver"
            ),
        },
    ),
    value("bip", "bip is", bip="junk"),
    value("bip-without-length", "an address with its prefix", bip="172.20.0.1"),
    value("pool", "default-address-pools is", default_address_pools=[{"base": "10/8", "size": 24}]),
    refused("level", "eng.cfg.value", "invalid logging level: loud", log_level="loud"),
    Case(
        "tls-file",
        "eng.cfg.value",
        "tlscert names /etc/nodeagent/engine-tls/node.pem",
        {
            **DEAD,
            "engine.file": plus(missing=["tlscert /etc/nodeagent/engine-tls/node.pem"]),
        },
        "classic",
    ),
    Case(
        "tls-file-with-a-space-in-its-path",
        "eng.cfg.value",
        "tlscert names /etc/my certs/node.pem, which is not there",
        {**DEAD, "engine.file": plus(missing=["tlscert /etc/my certs/node.pem"])},
        "classic",
    ),
    Case(
        "a-file-the-engine-names",
        "eng.cfg.value",
        "daemon.json: opening seccomp profile",
        {
            **DEAD,
            "engine.file": options(seccomp_profile="/etc/none.json"),
            "engine.log": log_lines(
                "failed to start daemon: opening seccomp profile (/etc/none.json) failed: "
                "open /etc/none.json: no such file or directory"
            ),
        },
    ),
    Case(
        "by-its-program",
        "eng.cfg.value",
        "daemon.json: invalid widget",
        {
            "engine.program": plus(refusal=f"{REFUSES}invalid widget"),
            "engine.file": fresh(bridge="x"),
        },
    ),
    Case(
        "by-the-engine's-message",
        "eng.cfg.value",
        "invalid max download attempts: 0",
        {
            **DEAD,
            "engine.log": log_lines(
                "unable to configure the Docker daemon with file /etc/docker/daemon.json: "
                "invalid max download attempts: 0"
            ),
        },
    ),
    Case(
        "live-restore",
        "eng.cfg.swarm",
        "live-restore in /etc/docker/daemon.json",
        {**DEAD, "engine.file": fresh(live_restore=True)},
    ),
    Case(
        "live-restore-flag",
        "eng.cfg.swarm",
        "live-restore in /etc/default/docker",
        {**DEAD, "engine.unit": flags(live_restore="true")},
    ),
    Case(
        "store-and-swarm",
        "eng.cfg.swarm",
        "in a native Swarm",
        {**DEAD, "engine.root": plus(has_swarm=True)},
        "classic",
    ),
    Case(
        "nftables",
        "eng.cfg.swarm",
        "firewall-backend is nftables",
        {
            **DEAD,
            "engine.program": plus(version="29.1.0"),
            "engine.file": fresh(firewall_backend="nftables"),
        },
    ),
    Case(
        "ours-removed",
        "eng.cfg.agent",
        "dns is gone",
        {**CANDIDATE, "engine.file": plus(options={"log-driver": "json-file"})},
    ),
    Case(
        "file-gone",
        "eng.cfg.agent",
        "is not there",
        {**CANDIDATE, "engine.file": {"state": "absent"}},
    ),
    Case(
        "classic-removed",
        "eng.cfg.agent",
        "cluster-advertise is gone",
        {**CANDIDATE, "engine.file": plus(options={})},
        "classic",
    ),
    Case(
        "refused",
        "eng.cfg.agent",
        "with those of /etc/nodeagent/node.yaml: invalid bip",
        paused_at(
            "engine",
            "blocked",
            "the Engine is back on its last good options, because it does not run with those of "
            f"{paths.SPEC}: invalid bip",
            code="options-rolled-back",
        ),
    ),
    Case("unread", "eng.cfg.drift", "has not read it since", {"engine.file": fresh(mtu=1400)}),
    Case(
        "shown-otherwise",
        "eng.cfg.drift",
        "debug is true in /etc/docker/daemon.json and false in the running Engine",
        {"engine.file": fresh(debug=True)},
    ),
)
RUNNING = (
    Case(
        "no-consul",
        "eng.build",
        "has no Consul in it",
        {**DEAD, "engine.program": plus(version="20.10.24+dfsg1", has_consul=False)},
        "classic",
    ),
    Case(
        "upgraded",
        "eng.version",
        "its Engine was upgraded to 26.1.5",
        {
            "engine.program": plus(version="26.1.5"),
            "engine.file": lambda facts: {
                **facts,
                "options": {
                    key: value for key, value in facts["options"].items() if "cluster" not in key
                },
            },
        },
        "classic",
    ),
    Case("old", "eng.version", "older than 20.10", {"engine.program": plus(version="19.03.9")}),
    Case(
        "half-upgraded",
        "eng.version",
        "28.0.1 is installed, and 26.1.5+dfsg1 still runs",
        {"engine.program": plus(version="28.0.1")},
    ),
    Case(
        "dangling",
        "eng.dataroot",
        "is a link to /mnt/docker",
        {**DEAD, "engine.root": plus(is_directory=False, link="/mnt/docker", entries=0)},
    ),
    Case(
        "a-file",
        "eng.dataroot",
        "is not a directory",
        {**DEAD, "engine.root": plus(is_directory=False)},
    ),
    Case(
        "not-mounted", "eng.dataroot", "is not mounted", {"engine.root": plus(not_mounted="/data")}
    ),
    Case("owner", "eng.dataroot", "belongs to user 1000", {"engine.root": plus(uid=1000)}),
    Case(
        "moved",
        "eng.dataroot",
        "4 containers and 2 images are left in /var/lib/docker",
        {
            "engine.root": plus(
                path="/data", default_containers=4, default_images={"overlay2": 2}, images={}
            )
        },
    ),
    Case(
        "containerd-stopped",
        "unit.containerd",
        "containerd is stopped, and nothing starts it",
        {
            "units": lambda units: {
                **units,
                "containerd.service": {"LoadState": "loaded", "ActiveState": "inactive"},
            }
        },
    ),
    Case(
        "containerd-socket",
        "eng.containerd",
        "/run/containerd/containerd.sock is gone",
        {"engine.unit": plus(has_containerd=False)},
    ),
    Case("unread", "eng.dropin", "not read", {"engine.unit": plus(drop_ins=[])}, "classic"),
    Case(
        "overridden",
        "eng.dropin",
        "zz.conf comes after it",
        {
            "engine.unit": lambda unit: {
                **unit,
                "drop_ins": [*unit["drop_ins"], "/etc/systemd/system/docker.service.d/zz.conf"],
                "environment_files": [],
            }
        },
        "classic",
    ),
    Case(
        "expired",
        "eng.port",
        "the Engine's certificate expired",
        {
            "engine.port": lambda port: {
                **port,
                "certificate": {**port["certificate"], "not_after": 1.6e9},
            }
        },
        "classic",
    ),
    Case("socket-gone", "eng.socket", "is gone", {**HUNG, "engine.socket": {"state": "absent"}}),
    Case(
        "directory",
        "eng.socket",
        "/run/docker.sock is a directory",
        {**HUNG, "engine.socket": {"state": "directory"}},
    ),
    Case(
        "socket-is-a-directory",
        "unit.docker",
        "/run/docker.sock is a directory",
        {**DEAD, "engine.socket": {"state": "directory"}},
    ),
    Case(
        "refused", "eng.socket", "nobody listens", {**HUNG, "engine.socket": {"state": "refused"}}
    ),
    Case(
        "second-engine",
        "eng.socket",
        "a second Engine",
        {
            **HUNG,
            "engine.socket": {
                "state": "other-engine",
                "other_engine": ["a second Engine", "snap.docker.dockerd.service", "700"],
            },
        },
    ),
    Case("hung", "eng.socket", "it hangs", HUNG),
    Case("newer", "eng.api", "speaks API 1.60", {"engine.info": plus(api=["1.60", "1.70"])}),
    Case(
        "other-server",
        "eng.api",
        "Libpod/4.3.1 answers at /run/docker.sock, not a Docker Engine",
        {"engine.socket": plus(by="Libpod/4.3.1")},
    ),
    Case(
        "old-token",
        "eng.clusterstore",
        "another token",
        {"engine.port": plus(is_token_in_use=False)},
        "classic",
    ),
    Case(
        "images-hidden",
        "eng.storage",
        "it does not see 3 images stored by overlay2",
        {
            "engine.info": plus(driver="overlayfs"),
            "engine.root": plus(images={"overlay2": 3}),
        },
    ),
    Case(
        "containerd-has-no-such-driver",
        "eng.cfg.value",
        'configured driver "overlay2" not available',
        {
            **DEAD,
            "engine.file": options(storage_driver="overlay2"),
            "engine.log": log_lines(
                'failed to start daemon: configured driver "overlay2" not available: unavailable'
            ),
        },
    ),
    Case(
        "driver-fails",
        "unit.docker",
        "error initializing graphdriver: driver not supported",
        {
            **DEAD,
            **failed(
                paths.ENGINE_UNIT,
                "failed to start daemon: error initializing graphdriver: driver not supported",
            ),
        },
    ),
    Case(
        "chains-gone",
        "eng.iptables",
        "chains are gone (filter DOCKER, ",
        {"engine.firewall": plus(chains=[], jumps=[], masqueraded=[])},
    ),
    Case(
        "switched-to-legacy",
        "eng.iptables",
        "iptables was switched from nft to legacy under the running Engine",
        {"engine.firewall": NO_RULES, "engine.firewall.other": NFT},
    ),
    Case(
        "in-both-rule-sets",
        "eng.iptables",
        "in both rule sets of iptables, legacy and nft: new networks lose all packets",
        {"engine.firewall.other": NFT},
    ),
    Case("flushed", "eng.iptables", "FORWARD no longer jumps", {"engine.firewall": plus(jumps=[])}),
    Case(
        "nat-flushed",
        "eng.iptables",
        "published ports",
        {"engine.firewall": plus(jumps=["filter FORWARD DOCKER-USER"])},
    ),
    Case("no-nat", "eng.iptables", "masquerades", {"engine.firewall": plus(masqueraded=[])}),
    Case("docker0", "eng.bridge", "docker0 of network bridge", {"net.cards": without_docker0}),
    Case(
        "no-address",
        "eng.bridge",
        "lost its address",
        {"net.cards": at("cards", "docker0", addresses=[])},
    ),
    Case("loopback", "eng.dns", "the container itself", {"engine.dns": {"127.0.0.1": "loopback"}}),
    Case(
        "lost-in-a-reload",
        "eng.dns",
        "was reloaded, and 29.1.3 then ignores `dns` for new containers",
        {
            "engine.info": plus(version="29.1.3"),
            "engine.program": plus(version="29.1.3"),
            "engine.log": {"lines": [], "reloaded_s": 1.7e9},
        },
    ),
    Case("silent", "eng.dns", "(timeout)", {"engine.dns": {"169.254.53.53": "timeout"}}),
    Case(
        "restarting",
        "eng.containers",
        "container web keeps exiting: exit status 7",
        {
            "engine.loops": [
                {"name": "web", "restarts": 9, "error": "", "status": 7, "is_killed": False}
            ]
        },
    ),
    Case("ghost", "eng.ports", "port 8080/tcp", {"engine.ports": {"8080/tcp": 90}}),
    Case(
        "big",
        "eng.log",
        "web has 2.0 GiB",
        {"engine.logs": [{"path": "/var/lib/docker/x", "size_bytes": 2 << 30, "name": "web"}]},
    ),
    Case(
        "proxy-dead",
        "eng.proxy",
        "the Engine's proxy 10.0.0.5:3128 does not answer (refused)",
        {"engine.info": plus(proxies={"10.0.0.5:3128": "refused"})},
    ),
    Case(
        "passed-on",
        "eng.warnings",
        "No swap limit support",
        {"engine.info": plus(warnings=["WARNING: No swap limit support"])},
    ),
)
CASES = PARSING + CONFIG + RUNNING
