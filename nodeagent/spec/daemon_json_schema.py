"""The keys of daemon.json: types, values, and which versions of the Engine have them.

With these tables, mistakes in a spec are found on a machine that has no Engine. `diagnose` uses
them for Engines before 23.0, which cannot check a file; a newer Engine checks the file itself, with
`dockerd --validate`.

The tables hold for all minor versions from 20.10 to 29.7. To extend them for a newer Engine, read
its daemon/config and the flags of cmd/dockerd in moby, and raise NEWEST_KNOWN_VERSION: up to that
version a key that is not listed here is reported as unknown.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

# Keyed by the Python type of the value, and by what messages call that type. Fields of moby's
# daemon/config for which cmd/dockerd has no flag are not listed if the Engine refuses them.
_KEYS_BY_TYPE = {
    (str, "a text"): (
        "bridge fixed-cidr fixed-cidr-v6 bip bip6 firewall-backend tlscacert tlscert tlskey "
        "storage-driver pidfile data-root exec-root group api-cors-header log-level log-format "
        "graph swarm-default-advertise-addr metrics-addr log-driver containerd "
        "containerd-namespace containerd-plugins-namespace default-runtime http-proxy https-proxy "
        "no-proxy host-gateway-ip ip default-gateway default-gateway-v6 cluster-store "
        "userland-proxy-path bridge-accept-fwmark cgroup-parent userns-remap init-path "
        "seccomp-profile default-ipc-mode default-cgroupns-mode cluster-advertise "
        "deprecated-key-path min-api-version"
    ),
    (bool, "true or false"): (
        "live-restore debug tls tlsverify raw-logs experimental cri-containerd iptables ip6tables "
        "ip-forward ip-forward-no-drop ip-masq userland-proxy allow-direct-routing ipv6 icc "
        "selinux-enabled init no-new-privileges rootless"
    ),
    (int, "a whole number"): (
        "network-diagnostic-port max-concurrent-downloads max-concurrent-uploads "
        "max-download-attempts shutdown-timeout default-stop-timeout network-control-plane-mtu "
        "mtu cpu-rt-period cpu-rt-runtime oom-score-adjust"
    ),
    (list, "a list"): (
        "authorization-plugins exec-opts storage-opts labels hosts dns dns-opts dns-search "
        "host-gateway-ips default-address-pools node-generic-resources cdi-spec-dirs "
        "insecure-registries registry-mirrors allow-nondistributable-artifacts"
    ),
    (dict, "an object"): (
        "log-opts default-network-opts cluster-store-opts runtimes default-ulimits features "
        "builder proxies nri-opts"
    ),
}


def _type_of_each_key() -> dict[str, tuple[type, str]]:
    type_by_key: dict[str, tuple[type, str]] = {}
    for kind_and_name, keys in _KEYS_BY_TYPE.items():
        for key in keys.split():
            type_by_key[key] = kind_and_name
    return type_by_key


TYPE_BY_KEY = _type_of_each_key()
KEYS_OF_SEVERAL_TYPES = ("default-shm-size",)  # a string or a number

# Objects that are each one option. The keys within any other object count as options themselves
# when the Engine compares its file with its flags (moby daemon/config, `flatOptions`).
FLAT_OPTIONS = frozenset(
    (
        "cluster-store-opts",
        "default-network-opts",
        "log-opts",
        "runtimes",
        "default-ulimits",
        "features",
        "builder",
        "nri-opts",
    )
)

# With these an Engine before 23.0 keeps its networks in Consul, for a classic Swarm.
CLUSTER_STORE_KEYS = ("cluster-store", "cluster-advertise", "cluster-store-opts")

ADDED_IN = {  # the first version that has a key, where that is later than 20.10
    "http-proxy": (23, 0),
    "https-proxy": (23, 0),
    "no-proxy": (23, 0),
    "default-network-opts": (24, 0),
    "log-format": (25, 0),
    "cdi-spec-dirs": (25, 0),
    "bip6": (28, 0),
    "host-gateway-ips": (28, 0),
    "ip-forward-no-drop": (28, 0),
    "allow-direct-routing": (28, 2),
    "firewall-backend": (29, 0),
    "bridge-accept-fwmark": (29, 0),
    "min-api-version": (29, 0),
    "nri-opts": (29, 2),
    "default-stop-timeout": (29, 7),
}
REMOVED_IN = {  # the first version that no longer has a key
    **dict.fromkeys(CLUSTER_STORE_KEYS, (23, 0)),
    "graph": (23, 0),
    "oom-score-adjust": (26, 0),
    "api-cors-header": (29, 0),
}
NEWEST_KNOWN_VERSION = (29, 7)  # a newer Engine may have keys that are not here

# With these the Engine keeps images itself (moby daemon/graphdriver); with others, and with the
# feature `containerd-snapshotter`, containerd does. btrfs and zfs are names of both kinds.
GRAPH_DRIVERS = (
    "overlay2",
    "overlay",
    "aufs",
    "btrfs",
    "zfs",
    "vfs",
    "devicemapper",
    "fuse-overlayfs",
)
CHOICES = {  # all values that a key can have
    "log-level": ("panic", "fatal", "error", "warn", "warning", "info", "debug", "trace"),
    "log-format": ("text", "json"),
    "default-ipc-mode": ("private", "shareable"),
    "default-cgroupns-mode": ("private", "host"),
    "firewall-backend": ("iptables", "nftables"),
    "storage-driver": (*GRAPH_DRIVERS, "overlayfs", "native", "stargz"),
}

# Flags of dockerd whose key in daemon.json has another name (moby cmd/dockerd/config.go,
# `New…OptsRef`). Most keys are the flag's name in the plural.
_FLAGS_WITH_PLURAL_KEY = (
    "host",
    "label",
    "log-opt",
    "storage-opt",
    "exec-opt",
    "dns-opt",
    "default-ulimit",
    "authorization-plugin",
    "default-address-pool",
    "feature",
    "cluster-store-opt",
    "node-generic-resource",
    "default-network-opt",
    "cdi-spec-dir",
)
KEY_BY_FLAG = {
    "add-runtime": "runtimes",
    "insecure-registry": "insecure-registries",
    "registry-mirror": "registry-mirrors",
    **{flag: f"{flag}s" for flag in _FLAGS_WITH_PLURAL_KEY},
}


def closest_match(word: str, known: Iterable[str]) -> str:
    """Return the known word that a misspelt one clearly stands for; "" if there is none."""
    import difflib  # only a mistake needs it

    matches = difflib.get_close_matches(word.lower(), sorted(known), n=1, cutoff=0.8)
    return matches[0] if matches else ""


def first_problem(options: Mapping[str, Any]) -> str | None:
    """Return a message about the first option that no Engine accepts; None if there is none."""
    for key, value in options.items():
        problem = _type_problem(key, value) if key in TYPE_BY_KEY else _name_problem(key)
        if problem:
            return problem
    for value in _keys_and_values(options):
        if isinstance(value, float) and not math.isfinite(value):
            return f"{value} is not a number in JSON"
        if isinstance(value, str) and re.search(r"[\ud800-\udfff]", value):
            return f"{json.dumps(value)} has half a character"
    return None


def _type_problem(key: str, value: Any) -> str:
    kind, type_name = TYPE_BY_KEY[key]
    if type(value) is not kind:
        return f"{key} is {json.dumps(value)}, and has to be {type_name}"
    for entry in entries_without_quotes(key, value):
        return f"{key} has {json.dumps(entry)}, which needs quotes"
    return ""


def entries_without_quotes(key: str, value: Any) -> list[Any]:
    """Return the entries of a list that have to be strings and are not."""
    if key == "default-address-pools" or not isinstance(value, list):  # pools are objects
        return []
    return [entry for entry in value if not isinstance(entry, str)]


def _name_problem(key: str) -> str:
    """Return a message if an unknown key looks misspelt; "" if a newer Engine may have it."""
    if key in KEYS_OF_SEVERAL_TYPES:
        return ""
    intended_key = KEY_BY_FLAG.get(key)
    if intended_key is None:
        similar_keys = _keys_with_same_digits(key)
        intended_key = closest_match(key, similar_keys)
    if not intended_key:
        return ""
    return f"no Engine has {key}: did you mean {intended_key}?"


def _keys_with_same_digits(key: str) -> list[str]:
    """Return the keys with the same digits: `bip6` is not a misspelt `bip`."""
    digits = re.sub(r"\D", "", key)
    return [known for known in TYPE_BY_KEY if re.sub(r"\D", "", known) == digits]


def _keys_and_values(value: Any) -> Iterator[Any]:
    """Yield every key and every plain value, at any depth."""
    if isinstance(value, dict):
        for key, inner in value.items():
            yield key
            yield from _keys_and_values(inner)
    elif isinstance(value, list):
        for inner in value:
            yield from _keys_and_values(inner)
    else:
        yield value
