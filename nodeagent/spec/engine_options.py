"""The keys of daemon.json, and the validation of `engine.options` against them.

The tables of keys make it possible to find mistakes in a spec on a machine that has no Engine.
`diagnose` also uses them for Engines before 23.0, which lack `dockerd --validate`. They are valid
for all minor versions from 20.10 to 29.7. To extend them for a newer Engine, read daemon/config and
the flags of cmd/dockerd in moby.

People paste a whole daemon.json into `engine.options`. So each option is validated separately, and
every problem is reported with the line of its key.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from nodeagent.core.port_numbers import DNS_ADDRESS

# -- Options that any Engine accepts

# Keyed by the Python type of the value, and by what messages call that type. Fields of moby's
# daemon/config for which cmd/dockerd has no flag are not listed if the Engine refuses them.
_KEYS_BY_TYPE = {
    (str, "a string"): (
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

REMOVED_IN = {  # the first version that no longer has a key
    **dict.fromkeys(CLUSTER_STORE_KEYS, (23, 0)),
    "graph": (23, 0),
    "oom-score-adjust": (26, 0),
    "api-cors-header": (29, 0),
}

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
STORAGE_DRIVERS = (*GRAPH_DRIVERS, "overlayfs", "native", "stargz")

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


# -- Options in a spec

_SET_FOR_CLASSIC = "nodeagent sets it for a classic Swarm, and a native Swarm excludes it"
# Keys of daemon.json that `engine.options` cannot have, each with the reason.
FORBIDDEN_OPTIONS = {
    "live-restore": _SET_FOR_CLASSIC,
    "cluster-store": _SET_FOR_CLASSIC,
    "cluster-advertise": _SET_FOR_CLASSIC,
    "cluster-store-opts": _SET_FOR_CLASSIC,
    "hosts": "docker.service sets it, and the Engine does not start with both",
    "containerd": "docker.service may set it, and the Engine does not start with both",
    "pidfile": "nodeagent looks for the Engine's process in /run/docker.pid",
    "exec-root": "nodeagent looks for the Engine's network namespaces in /run/docker",
}
_REMOVE_IT = "remove it"
_HINT_FOR_HOSTS = "remove it; from another computer, use DOCKER_HOST=ssh://USER@HOST"

# Values that are the same as the Engine's defaults.
_DEFAULT_VALUES: dict[str, tuple[Any, ...]] = {
    "live-restore": (False,),
    "cluster-store": ("",),
    "cluster-advertise": ("",),
    "cluster-store-opts": ({},),
    "hosts": ([], ["fd://"], ["unix:///var/run/docker.sock"], ["unix:///run/docker.sock"]),
    "containerd": ("", "/run/containerd/containerd.sock"),
    "pidfile": ("", "/var/run/docker.pid", "/run/docker.pid"),
    "exec-root": ("", "/var/run/docker", "/run/docker"),
    "data-root": ("",),
    "storage-driver": ("",),
    "log-driver": ("",),
    "log-opts": ({},),
}

LOG_OPTIONS = ("log-driver", "log-opts")  # either one replaces nodeagent's log rotation


def normalize_options(options: dict[str, Any]) -> dict[str, Any]:
    """Return the options with the types that daemon.json needs, omitting default values."""
    normalized = {}
    for key, value in _normalize_types(options).items():
        if value not in _DEFAULT_VALUES.get(key, ()):
            normalized[key] = value
    log_opts = normalized.get("log-opts")
    if isinstance(log_opts, dict):
        for name, value in log_opts.items():
            if isinstance(value, int):  # also true and false; the Engine takes only strings
                log_opts[name] = json.dumps(value)
    return normalized


def problem_and_hint(key: str, value: Any) -> tuple[str, str]:
    """Return why a spec cannot have this normalized option, and a hint; ("", "") if it can."""
    if key in FORBIDDEN_OPTIONS:
        hint = _HINT_FOR_HOSTS if key == "hosts" else _REMOVE_IT
        return f"{key} cannot be given here: {FORBIDDEN_OPTIONS[key]}", hint
    if value is None:
        return f"{key} has no value", _REMOVE_IT
    problem = first_problem({key: value})
    if problem:
        return problem, ""
    if key == "data-root" and not (value.startswith("/") and value.isprintable()):
        return f"data-root is {json.dumps(value)}, and has to be an absolute path", ""
    if key == "storage-driver":
        return _storage_driver_problem(value), ""
    if key == "log-opts":
        for name, inner in value.items():
            if not isinstance(inner, str):
                return f"log-opts {name} is {json.dumps(inner)}, and has to be a string", ""
    return "", ""


def _storage_driver_problem(name: str) -> str:
    """Return a message if the name is misspelt; any other may be a plugin's or a snapshotter's."""
    if name in STORAGE_DRIVERS:
        return ""
    intended_name = closest_match(name, STORAGE_DRIVERS)
    if intended_name:
        return f"storage-driver is {json.dumps(name)}: did you mean {intended_name}?"
    return ""


def option_warnings(options: dict[str, Any]) -> Iterator[tuple[str, str, str]]:
    """Yield a key, a message and a hint for each option that is valid but probably harmful."""
    if options.get("iptables") is False:
        message = "iptables is false, so containers reach no other network, and published ports "
        message += "of services do not answer"
        yield "iptables", message, "remove it, unless you write those rules yourself"
    if options.get("firewall-backend") == "nftables":  # moby `checkIPv4Forwarding`
        message = "firewall-backend is nftables, so Docker does not start after a reboot unless IP "
        message += "forwarding is on"
        yield "firewall-backend", message, "set net.ipv4.ip_forward=1 in /etc/sysctl.d on each node"
    if options.get("bridge") == "none":
        message = "bridge is none, so `docker run` and `docker build` have no network by default"
        yield "bridge", message, "remove it, unless every container names its network"
    if "graph" in options:
        message = "graph was removed in Docker Engine 23.0, and newer Engines do not start with it"
        yield "graph", message, "write data-root"
    if options.get("dns") and DNS_ADDRESS not in options["dns"]:
        message = "dns replaces the node's resolver, so containers do not find Consul's names"
        yield "dns", message, f"remove it, or put {DNS_ADDRESS} first"
    log_keys = [key for key in LOG_OPTIONS if key in options]
    is_json_file = options.get("log-driver", "json-file") == "json-file"
    if log_keys and is_json_file and "max-size" not in options.get("log-opts", {}):
        message = f"{log_keys[-1]} replaces nodeagent's log rotation, so logs grow without limit"
        yield log_keys[-1], message, "add max-size to log-opts"


def _normalize_types(options: dict[str, Any]) -> dict[str, Any]:
    """Return a spec's options with their values converted to the types that daemon.json needs.

    People omit the brackets around a single list entry, and quote numbers. Only unambiguous values
    are converted.
    """
    # PyYAML leaves an escaped surrogate pair as two characters; this round trip joins them.
    options = json.loads(json.dumps(options))  # noqa: TID251 - our own text, also of NaN
    converted = {}
    for key, value in options.items():
        expected_type, _ = TYPE_BY_KEY.get(key, (object, ""))
        converted[key] = _convert_to_type(expected_type, value)
    return converted


def _convert_to_type(kind: type, value: Any) -> Any:
    if kind is str and type(value) is int:
        return str(value)
    if not isinstance(value, str):
        return value
    if kind is list and not re.search(r"[\s,]", value):
        return [value]
    if kind is int and re.fullmatch(r"[0-9]{1,9}", value):
        return int(value)
    if kind is bool and value in ("true", "false"):
        return value == "true"
    return value
