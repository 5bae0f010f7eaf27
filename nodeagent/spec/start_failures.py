"""Finds options in daemon.json that pass the Engine's own validation and still do not work.

`dockerd --validate` checks only names and types, and Engines before 23.0 do not have it. An Engine
reveals the rules in this module only by failing to start, or by refusing to join a Swarm. The step
`engine` checks them before it writes the file, and `diagnose` uses them to explain an existing
file.

All functions are pure. `flags` are the values that the Engine's unit passes on the command line, by
their keys in daemon.json.
"""

from __future__ import annotations

import ipaddress
import json
import re
from collections.abc import Callable, Mapping
from typing import Any

from nodeagent.core import paths
from nodeagent.machine.docker.dockerd import major_minor
from nodeagent.spec.daemon_json import (
    CLUSTER_STORE_OPTIONS,
    CLUSTER_STORE_REMOVED_IN,
    FlagValues,
    Options,
)
from nodeagent.spec.engine_options import closest_match

# An Engine cannot have these while it is in a native Swarm: it refuses to join, and with some of
# them to start (moby daemon/config, `verifySwarmCompatible`).
INCOMPATIBLE_WITH_SWARM = ("live-restore", *CLUSTER_STORE_OPTIONS)

# An Engine whose firewall is nftables can be in a native Swarm from this version on, if this
# feature is on (moby daemon/config/config_linux.go, `IsSwarmCompatible`). nodeagent's port filter
# and metadata block work with either firewall.
SWARM_NFTABLES = "swarm-nftables"
SWARM_NFTABLES_SINCE = (29, 6)
SWARM_NFTABLES_BY_DEFAULT_SINCE = (29, 10)  # moby 228a24afd1

LOG_DRIVERS = (  # moby daemon/logdrivers_linux.go; any other name may be a plugin's
    "json-file",
    "local",
    "journald",
    "syslog",
    "gelf",
    "fluentd",
    "awslogs",
    "splunk",
    "gcplogs",
    "logentries",
    "none",
)

# The options of the drivers that write files (moby daemon/logger/{jsonfilelog,local},
# `ValidateLogOpt`), as of Engine 29.7. Whether a newer Engine accepts further options shows only
# when it starts.
_OPTS_OF_LOG_FILES = ("mode", "max-buffer-size", "max-size", "max-file", "compress")
_OPTS_OF_LOG_LINES = ("labels", "labels-regex", "env", "env-regex", "tag")
LOG_OPTS = {
    "json-file": (*_OPTS_OF_LOG_FILES, *_OPTS_OF_LOG_LINES),
    "local": (*_OPTS_OF_LOG_FILES, *_OPTS_OF_LOG_LINES),
}
LOG_OPTS_AS_OF = (29, 7)
LOCAL_HAS_LABELS_SINCE = (29, 5)
_FUTURE_BUILD = "99.0"  # it may have any log option that does not look misspelt

# moby registry/config.go, `ValidateMirror`.
_MIRROR_URL = re.compile(r"https?://[^/?#@]+(/[^?#]*)?", re.IGNORECASE)


def problem_and_fix(
    options: Options,
    build: str,
    *,
    has_consul: bool,
    is_classic: bool,
    flags: FlagValues | None = None,
) -> tuple[str, str]:
    """Return why this Engine cannot run with these options, and the fix; ("", "") if it can.

    `build` is the installed version, and `has_consul` says whether this build can store its
    networks in Consul. If `is_classic`, the node is in a classic Swarm, and the rules for a native
    Swarm do not apply.
    """
    reason = _cluster_store_problem(options, build, has_consul=has_consul)
    if reason:
        return reason, _fix_by_removing("cluster-store and cluster-advertise")
    if not is_classic:
        for key in INCOMPATIBLE_WITH_SWARM:
            if options.get(key):
                return (
                    f"{key} in {paths.DAEMON_JSON} is {json.dumps(options[key])}, "
                    "which an Engine in Swarm mode cannot have",
                    _fix_by_removing(key),
                )
        if has_swarm_incompatible_firewall(options, flags or {}, build):
            return (
                f"firewall-backend is nftables, with which Docker Engine {build} cannot join a "
                "Swarm",
                f"remove firewall-backend from {paths.DAEMON_JSON}, {paths.SPEC} or the flags of "
                "docker.service, then systemctl restart docker.service",
            )
    reason = _log_problem(options, build) or _network_problem(options) or _mirror_problem(options)
    if reason:
        return reason, f"correct it in {paths.DAEMON_JSON} or {paths.SPEC}"
    return "", ""


def problems_on_any_engine(options: Options) -> dict[str, str]:
    """Return, by key, why no version of the Engine starts with these options of a spec."""
    driver = {"log-driver": options.get("log-driver", "json-file")}
    driver_problem = _log_problem(driver, _FUTURE_BUILD)
    pools = {"default-address-pools": options.get("default-address-pools")}
    problems = {
        "log-driver": driver_problem,
        "log-opts": "" if driver_problem else _log_problem(options, _FUTURE_BUILD),
        "bip": _bip_problem(options.get("bip", "")),
        "default-address-pools": _network_problem(pools),
        "registry-mirrors": _mirror_problem(options),
    }
    return {key: problem for key, problem in problems.items() if problem}


def _fix_by_removing(keys: str) -> str:
    return f"remove {keys} from {paths.DAEMON_JSON}, then systemctl restart docker.service"


def has_swarm_incompatible_firewall(options: Options, flags: FlagValues, build: str) -> bool:
    """Whether this Engine refuses to be in a native Swarm because its firewall is nftables."""
    if _effective_value("firewall-backend", options, flags) != "nftables":
        return False
    if _effective_value("iptables", options, flags) in (False, "false"):
        return False  # the Engine creates no rules at all
    if major_minor(build) >= SWARM_NFTABLES_BY_DEFAULT_SINCE:
        return False
    is_on = has_feature(options, SWARM_NFTABLES)
    for feature in flags.get("features", ()):
        is_on |= feature in (SWARM_NFTABLES, f"{SWARM_NFTABLES}=true")
    return not (is_on and major_minor(build) >= SWARM_NFTABLES_SINCE)


def _effective_value(key: str, options: Options, flags: FlagValues) -> Any:
    """Return the value that the Engine runs with: a flag's last one, else that of the file."""
    values = flags.get(key)
    return values[-1] if values else options.get(key)


def has_feature(options: Options, name: str) -> bool:
    """Whether daemon.json switches one of the Engine's `features` on."""
    features = options.get("features")
    return isinstance(features, dict) and features.get(name) is True


# -- Cluster store


def _cluster_store_problem(options: Options, build: str, *, has_consul: bool) -> str:
    store = options.get("cluster-store")
    has_store = bool(store or options.get("cluster-advertise"))
    if has_store and major_minor(build) >= CLUSTER_STORE_REMOVED_IN:
        return store_removed_message("cluster-store", build)
    if str(store).startswith("consul:") and not has_consul:
        return (
            f"cluster-store is {json.dumps(store)}, and this build of Docker "
            f"Engine {build} has no Consul in it"
        )
    return ""


def store_removed_message(key: str, build: str) -> str:
    """Return the message for a cluster-store option in an Engine that no longer supports it."""
    return f"{key} was removed in Docker Engine 23.0 and this is {build}"


# -- Logs


def _log_problem(options: Options, build: str) -> str:
    """Return what is wrong with `log-driver` or `log-opts`; "" if nothing is."""
    driver = options.get("log-driver", "json-file")
    if not isinstance(driver, str) or _is_misspelt_driver(driver):
        return f"log-driver is {json.dumps(driver)}, which no Docker Engine has"
    if driver not in LOG_OPTS:
        return ""
    opts = options.get("log-opts", {})
    for name in opts:
        if not _has_log_option(driver, name, build):
            return f"log-opts {name} is unknown to log driver {driver}"
    if opts.get("compress") == "true" and not _can_compress(driver, opts):
        return "log-opts compress needs max-size and a max-file of 2 or more"
    for name, number in (
        ("max-size", r"-?[0-9.]+ ?([kmgtp]i?)?b?"),
        ("max-file", r"-?[0-9]+"),
    ):
        if name not in opts:
            continue
        value = opts[name]
        if not re.fullmatch(number, value, re.IGNORECASE):
            return f"log-opts {name} is {json.dumps(value)}, which is not a number"
    return ""


def _is_misspelt_driver(driver: str) -> bool:
    """Whether a name is close to that of a built-in driver, and is not a plugin's name."""
    if driver in LOG_DRIVERS or "/" in driver:
        return False
    return bool(closest_match(driver, LOG_DRIVERS))


def _has_log_option(driver: str, name: str, build: str) -> bool:
    version = major_minor(build)
    if driver == "local" and name in _OPTS_OF_LOG_LINES:
        return version >= LOCAL_HAS_LABELS_SINCE
    known = LOG_OPTS[driver]
    if name in known or name.startswith("cache-"):
        return True
    return version > LOG_OPTS_AS_OF and not closest_match(name, known)


def _can_compress(driver: str, opts: Mapping[str, str]) -> bool:
    """Whether there are rotated files to compress; the driver's defaults fill gaps in `opts`."""
    has_size = bool(opts.get("max-size")) or driver == "local"
    default_files = "1" if driver == "json-file" else "5"
    max_file = opts.get("max-file", default_files)
    return has_size and max_file not in ("0", "1")


# -- Networks and registries


def _network_problem(options: Options) -> str:
    bip = options.get("bip")
    if bip and not _is_valid(ipaddress.ip_interface, bip):
        return f"bip is {json.dumps(bip)}, which is not a network"
    pools = options.get("default-address-pools") or []
    if not isinstance(pools, list):
        return f"default-address-pools is {json.dumps(pools)}, which is not a list of networks"
    for pool in pools:
        if not _is_valid(_check_pool, pool):
            return f"default-address-pools is {json.dumps(pool)}, which is not a network"
    return ""


def _bip_problem(bip: str) -> str:
    if not bip or ("/" in bip and _is_valid(ipaddress.ip_interface, bip)):
        return ""
    return f"bip is {json.dumps(bip)}, and has to be an address with its prefix, as 172.17.0.1/16"


def _is_valid(check: Callable[[Any], object], value: Any) -> bool:
    """Whether `check` accepts the value without raising."""
    try:
        check(value)
    except (ValueError, KeyError, TypeError):
        return False
    return True


def _check_pool(pool: Any) -> None:
    """Raise ValueError, KeyError or TypeError unless this is a valid address pool.

    `size` is the length of each network's prefix, which is longer than that of the `base`.
    """
    base = ipaddress.ip_network(pool["base"], strict=False)
    if not base.prefixlen <= pool["size"] <= base.max_prefixlen:
        raise ValueError(f"no networks of /{pool['size']} in {base}")


def _mirror_problem(options: Options) -> str:
    mirrors = options.get("registry-mirrors")
    if not isinstance(mirrors, list):
        return ""
    for mirror in mirrors:
        if isinstance(mirror, str) and not _MIRROR_URL.fullmatch(mirror):
            return f"registry-mirrors has {json.dumps(mirror)}, which is not a mirror's URL"
    return ""
