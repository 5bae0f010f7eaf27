"""Values in daemon.json with which the Engine ends, although they are of the right type.

Each function yields sentences for the check `eng.cfg.value`, which adds the file's name. Most
values are judged only where the Engine's program has not taken the file: it looks at them itself.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator, Sequence
from typing import Any

from nodeagent.diagnose.checks.engine_common import config, refusal, shown, version_number
from nodeagent.diagnose.facts.network import CARDS, addresses_of
from nodeagent.diagnose.findings import Facts
from nodeagent.spec import daemon_json_rules
from nodeagent.spec.daemon_json_schema import CHOICES, FLAT_OPTIONS
from nodeagent.spec.engine_options import Options

NETWORK_OPTIONS = ("bip", "default-address-pools", "registry-mirrors")
ADDRESS_OPTIONS = ("dns", "host-gateway-ip", "ip", "default-gateway")
CONTAINERD_STORE_SINCE = (29, 0)  # by default, for a new data-root


def impossible_values(facts: Facts) -> Iterator[str]:
    """Yield values with which no Engine starts, or not this one on this machine."""
    options = config(facts)
    yield from _networks(options)
    yield from _choices(facts, options)
    if refusal(facts) != "":
        yield from _addresses(options)
    yield from _hosts(facts, options)
    yield from _runtimes(options)
    yield from _labels_and_limits(options)


def _networks(options: Options) -> Iterator[str]:
    """Networks that are none, and registries without a URL: the step `engine` refuses them, too."""
    networks = {key: options.get(key) for key in NETWORK_OPTIONS}
    reason, _ = daemon_json_rules.refusal(networks, "", has_consul=True, is_classic=True)
    bip = options.get("bip")
    if reason:
        yield reason
    elif isinstance(bip, str) and bip and "/" not in bip:
        yield f"bip is {shown(bip)}, which lacks the length of its network (/24)"


def _choices(facts: Facts, options: Options) -> Iterator[str]:
    """Values that are none of the few that a key can have."""
    is_accepted = refusal(facts) == ""
    features = options.get("features")
    installed = version_number(facts)
    has_containerd_store = installed >= CONTAINERD_STORE_SINCE
    if isinstance(features, dict) and daemon_json_rules.CONTAINERD_STORE in features:
        has_containerd_store = True
    for key, choices in CHOICES.items():
        # The program looks at all but the storage driver; and with containerd's store, that may be
        # any driver of containerd's.
        may_be_another = is_accepted
        if key == "storage-driver":
            may_be_another = has_containerd_store
        value = options.get(key)
        if may_be_another or not isinstance(value, str):
            continue
        if value and value.lower() not in choices:
            yield f"{key} is {shown(value)}, but must be one of {_some(choices)}"


def _some(choices: Sequence[str]) -> str:
    if len(choices) < 10:
        return ", ".join(choices)
    first_three = ", ".join(choices[:3])
    return f"{first_three}, …"


def _entries(value: Any) -> list[Any]:
    """Return the entries of a list, and any other value as the only entry."""
    if isinstance(value, list):
        return value
    return [value]


def _addresses(options: Options) -> Iterator[str]:
    for key in ADDRESS_OPTIONS:
        for address in _entries(options.get(key)):
            if isinstance(address, str) and address and not _is_address(address):
                yield f"{key} is {shown(address)}, which is not an address"


def _is_address(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def _hosts(facts: Facts, options: Options) -> Iterator[str]:
    """Places to listen at that the Engine or this machine does not have."""
    hosts = options.get("hosts")
    if not isinstance(hosts, list):
        return
    own_addresses = addresses_of(facts.known(CARDS))
    for host in hosts:
        scheme, _, place = str(host).rpartition("://")
        address, _, _ = place.rpartition(":")
        address = address.strip("[]")
        if scheme not in ("", "tcp", "unix", "fd"):
            yield f"hosts has {shown(host)}, and the Engine has no {scheme}://"
        elif scheme == "tcp" and own_addresses and _is_elsewhere(address, own_addresses):
            yield f"hosts has {shown(host)}, and this machine has no {address}"


def _is_elsewhere(address: str, own_addresses: Sequence[str]) -> bool:
    """Whether an IPv4 address is not one of this machine's; the facts have no others."""
    if not _is_address(address) or ":" in address:
        return False
    return address not in (*own_addresses, "0.0.0.0") and not address.startswith("127.")


def _runtimes(options: Options) -> Iterator[str]:
    """A default runtime that is neither the Engine's own, nor containerd's, nor in `runtimes`."""
    runtimes = options.get("runtimes") or {}
    default = options.get("default-runtime")
    if not isinstance(default, str) or default in ("", "runc", *runtimes):
        return
    if not default.startswith("io.containerd."):
        yield f"default-runtime is {shown(default)}, which is not in runtimes"


def _labels_and_limits(options: Options) -> Iterator[str]:
    labels = options.get("labels")
    if not isinstance(labels, list):
        labels = []
    for label in labels:
        if isinstance(label, str) and "=" not in label:
            yield f"labels has {shown(label)}, which is not key=value"
    for key in ("max-concurrent-downloads", "max-concurrent-uploads"):
        value = options.get(key)
        if type(value) is int and value < 0:
            yield f"{key} is {value}, below 0"


def values_named_in(sentence: str, options: Options) -> Iterator[str]:
    """Yield the option whose value the Engine names in the sentence with which it ends."""
    for key, value in by_flag_names(options):
        for entry in _entries(value):
            if not isinstance(entry, str) or len(entry) <= 3:
                continue  # a shorter one may stand in the sentence by chance
            if entry in sentence:
                yield f"the Engine exits because of {key} {shown(entry)}: {sentence[:60]}"
                return


def by_flag_names(options: Options) -> Iterator[tuple[str, Any]]:
    """Yield keys and values as the Engine compares them with its flags.

    `proxies: {http-proxy: …}` stands there for the flag --http-proxy.
    """
    for key, value in options.items():
        if isinstance(value, dict) and key not in FLAT_OPTIONS:
            yield from by_flag_names(value)
        else:
            yield key, value
