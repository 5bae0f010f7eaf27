"""Checks for values in daemon.json that make the Engine exit, although they have the right type.

Values that `dockerd --validate` checks itself are skipped if it has accepted the file.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterator, Sequence
from typing import Any

from nodeagent.core.redaction import shorten
from nodeagent.diagnose.engine.daemon_json.read_file import (
    DAEMON_JSON,
    OPTIONS_FILE,
    daemon_json_options,
    has_started_with_file,
    short_json,
)
from nodeagent.diagnose.engine.daemon_json.start_failure import start_failure_finding
from nodeagent.diagnose.engine.installed_dockerd import (
    installed_version,
    installed_version_number,
    validation_error,
)
from nodeagent.diagnose.engine.journal import search_exit_log
from nodeagent.diagnose.engine.read_unit import flag_value
from nodeagent.diagnose.network.cluster_address import INTERFACES, interface_addresses
from nodeagent.shared.findings import Check, Facts, Finding
from nodeagent.spec import start_failures
from nodeagent.spec.daemon_json import Options
from nodeagent.spec.engine_options import CHOICES, FLAT_OPTIONS

NETWORK_OPTIONS = ("bip", "default-address-pools", "registry-mirrors")
ADDRESS_OPTIONS = ("dns", "host-gateway-ip", "ip", "default-gateway")
CONTAINERD_STORE_SINCE = (29, 0)  # by default, for a new data-root


INVALID_VALUE_ERROR = (
    r"unable to configure the Docker daemon with file \S+: (?!the following|json:)(.*)"
    r"|failed to start daemon: (.*(?:bip|[Cc][Ii][Dd][Rr]|address pool|invalid(?! database)).*)"
)


def impossible_values(facts: Facts) -> Iterator[str]:
    """Yield a cause for each value with which this Engine cannot start on this machine."""
    options = daemon_json_options(facts)
    yield from _invalid_networks(options)
    yield from _invalid_choices(facts, options)
    if validation_error(facts) != "":
        yield from _invalid_addresses(options)
    yield from _invalid_hosts(facts, options)
    yield from _invalid_default_runtime(options)
    yield from _invalid_labels_and_limits(options)


def _invalid_networks(options: Options) -> Iterator[str]:
    """Yield invalid networks and registry URLs, which the step `engine` refuses too."""
    networks = {key: options.get(key) for key in NETWORK_OPTIONS}
    reason, _ = start_failures.problem_and_fix(networks, "", has_consul=True, is_classic=True)
    bip = options.get("bip")
    if reason:
        yield reason
    elif isinstance(bip, str) and bip and "/" not in bip:
        yield f"bip is {short_json(bip)}, which lacks the length of its network (/24)"


def _invalid_choices(facts: Facts, options: Options) -> Iterator[str]:
    """Yield values that are not among the few that their key allows."""
    is_accepted = validation_error(facts) == ""
    features = options.get("features")
    installed = installed_version_number(facts)
    has_containerd_store = installed >= CONTAINERD_STORE_SINCE
    if isinstance(features, dict) and start_failures.CONTAINERD_STORE in features:
        has_containerd_store = True
    for key, choices in CHOICES.items():
        # `dockerd --validate` checks all of these but the storage driver. With containerd's image
        # store, that may be any snapshotter of containerd.
        may_be_another = is_accepted
        if key == "storage-driver":
            may_be_another = has_containerd_store
        value = options.get(key)
        if may_be_another or not isinstance(value, str):
            continue
        if value and value.lower() not in choices:
            yield f"{key} is {short_json(value)}, but must be one of {_join_choices(choices)}"


def _join_choices(choices: Sequence[str]) -> str:
    if len(choices) < 10:
        return ", ".join(choices)
    first_three = ", ".join(choices[:3])
    return f"{first_three}, …"


def _as_list(value: Any) -> list[Any]:
    """Return the entries of a list, and any other value as the only entry."""
    if isinstance(value, list):
        return value
    return [value]


def _invalid_addresses(options: Options) -> Iterator[str]:
    for key in ADDRESS_OPTIONS:
        for address in _as_list(options.get(key)):
            if isinstance(address, str) and address and not _is_address(address):
                yield f"{key} is {short_json(address)}, which is not an address"


def _is_address(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def _invalid_hosts(facts: Facts, options: Options) -> Iterator[str]:
    """Yield entries of `hosts` with an unknown scheme, or an address that this machine lacks."""
    hosts = options.get("hosts")
    if not isinstance(hosts, list):
        return
    own_addresses = interface_addresses(facts.known(INTERFACES))
    for host in hosts:
        scheme, _, endpoint = str(host).rpartition("://")
        address, _, _ = endpoint.rpartition(":")
        address = address.strip("[]")
        if scheme not in ("", "tcp", "unix", "fd"):
            yield f"hosts has {short_json(host)}, and the Engine has no {scheme}://"
        elif scheme == "tcp" and own_addresses and _is_foreign_ipv4(address, own_addresses):
            yield f"hosts has {short_json(host)}, and this machine has no {address}"


def _is_foreign_ipv4(address: str, own_addresses: Sequence[str]) -> bool:
    """Whether it is an IPv4 address that this machine lacks. The facts have no IPv6 addresses."""
    if not _is_address(address) or ":" in address:
        return False
    return address not in (*own_addresses, "0.0.0.0") and not address.startswith("127.")


def _invalid_default_runtime(options: Options) -> Iterator[str]:
    """Yield a default runtime that is neither built in, nor containerd's, nor in `runtimes`."""
    runtimes = options.get("runtimes") or {}
    default = options.get("default-runtime")
    if not isinstance(default, str) or default in ("", "runc", *runtimes):
        return
    if not default.startswith("io.containerd."):
        yield f"default-runtime is {short_json(default)}, which is not in runtimes"


def _invalid_labels_and_limits(options: Options) -> Iterator[str]:
    labels = options.get("labels")
    if not isinstance(labels, list):
        labels = []
    for label in labels:
        if isinstance(label, str) and "=" not in label:
            yield f"labels has {short_json(label)}, which is not key=value"
    for key in ("max-concurrent-downloads", "max-concurrent-uploads"):
        value = options.get(key)
        if type(value) is int and value < 0:
            yield f"{key} is {value}, below 0"


def values_named_in(exit_message: str, options: Options) -> Iterator[str]:
    """Yield a cause for the first option whose value occurs in the Engine's exit message."""
    for key, value in options_by_flag_name(options):
        for entry in _as_list(value):
            if not isinstance(entry, str) or len(entry) <= 3:
                continue  # a shorter one may occur in the message by chance
            if entry in exit_message:
                reason = shorten(exit_message, 60)
                yield f"the Engine exits because of {key} {short_json(entry)}: {reason}"
                return


def options_by_flag_name(options: Options) -> Iterator[tuple[str, Any]]:
    """Yield keys and values as the Engine compares them with its flags.

    For example, `proxies: {http-proxy: …}` corresponds to the flag --http-proxy.
    """
    for key, value in options.items():
        if isinstance(value, dict) and key not in FLAT_OPTIONS:
            yield from options_by_flag_name(value)
        else:
            yield key, value


def _check_log_options(facts: Facts) -> Iterator[Finding]:
    """Find a log driver that does not exist, and `log-opts` that the driver does not know.

    `dockerd --validate` does not check them.
    """
    if has_started_with_file(facts):
        return
    driver = (
        flag_value(facts, "log-driver")
        or daemon_json_options(facts).get("log-driver")
        or "json-file"
    )
    log_opts = daemon_json_options(facts).get("log-opts") or {}
    if not isinstance(log_opts, dict):  # eng.cfg.type reports that
        return
    if not all(isinstance(text, str) for text in log_opts.values()):
        return
    options = {"log-driver": driver, "log-opts": log_opts}
    reason, _ = start_failures.problem_and_fix(
        options, installed_version(facts), has_consul=True, is_classic=True
    )
    if not reason:
        match = search_exit_log(
            facts,
            r"unknown log opt '[^']*' for [\w-]+|no log driver named '[^']*' is registered",
        )
        reason = match[0] if match else ""
    if reason:
        yield start_failure_finding(
            facts, f"{reason} ({DAEMON_JSON})", f"{DAEMON_JSON}: {short_json(log_opts)}"
        )


def _check_values(facts: Facts) -> Iterator[Finding]:
    """Find values that make the Engine exit.

    They come from the first of these that names any: our tables, `dockerd --validate`, the Engine's
    last log lines.
    """
    causes: list[str] = []
    if not has_started_with_file(facts):
        causes += impossible_values(facts)
    causes += _missing_tls_files(facts)
    if not causes and not facts[OPTIONS_FILE].get("problem"):
        causes += _values_refused_by_engine(facts)
    if not causes:
        causes += _values_in_exit_message(facts)
    for cause in causes:
        yield start_failure_finding(facts, f"{cause} ({DAEMON_JSON})")


def _missing_tls_files(facts: Facts) -> Iterator[str]:
    """Yield a cause for each TLS file that daemon.json names and that is missing, if TLS is on."""
    options = daemon_json_options(facts)
    if not options.get("tls") and not options.get("tlsverify"):
        return
    for option_and_path in facts[OPTIONS_FILE].get("missing", ()):
        option, _, path = option_and_path.partition(" ")
        yield f"{option} names {path}, which is not there"


def _values_refused_by_engine(facts: Facts) -> Iterator[str]:
    """Yield a cause if `dockerd --validate` or the Engine's log calls a value invalid."""
    error = ""
    if not has_started_with_file(facts):
        error = validation_error(facts) or ""
    match = re.search(INVALID_VALUE_ERROR, error)
    if match is None:
        match = search_exit_log(facts, INVALID_VALUE_ERROR)
    if match:
        reason = match[1] or match[2]
        yield f"the Engine refuses a value: {shorten(reason, 80)}"


def _values_in_exit_message(facts: Facts) -> Iterator[str]:
    """Yield a cause if the message with which the Engine exited contains an option's value."""
    match = search_exit_log(facts, r"failed to start daemon: (.*)")
    if match:
        yield from values_named_in(match[1], daemon_json_options(facts))


CHECKS = (
    Check(
        "eng.cfg.logopts",
        "engine",
        "the log driver is there and knows its options",
        _check_log_options,
    ),
    Check("eng.cfg.value", "engine", "every value in daemon.json can work", _check_values),
)
