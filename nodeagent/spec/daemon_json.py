"""Reads daemon.json and dockerd's flags, and merges the user's options with those of the spec.

All functions are pure. The step `engine` writes the result to daemon.json and keeps an
`EngineOptionsRecord` of it, by which the next merge distinguishes our options from the owner's.
This module also decides whether a change needs a restart. `start_failures.py` finds the options
that an Engine rejects.

Merging and comparing work on a flat mapping, in which each entry of `log-opts` is an option of its
own, such as `log-opts max-size`: the owner may have set one of them and left the others to us.
"""

from __future__ import annotations

import contextlib
import copy
import hashlib
import json
import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import field, replace
from pathlib import Path
from typing import Annotated, Any

from nodeagent.core import file_limits, json_records, paths, port_numbers
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import version_numbers
from nodeagent.machine.docker.dockerd import major_minor
from nodeagent.machine.model import CommandWord
from nodeagent.spec import document
from nodeagent.spec.engine_options import KEY_BY_FLAG, LOG_OPTIONS
from nodeagent.spec.keys import Engine, Log

Options = dict[str, Any]  # by their keys in daemon.json
FlagValues = Mapping[str, Sequence[str]]  # all values of each flag, by its key in daemon.json
Command = Sequence[CommandWord]  # the command line in the Engine's unit


# These say where the Engine's data is: see agent/steps/engine.py.
STORAGE_OPTIONS = ("data-root", "storage-driver")


# An Engine that exits with this error has failed before it got to its options (moby
# daemon/daemon.go, `NewDaemon`, and cmd/dockerd/daemon_unix.go, `initContainerd`).
CONTAINERD_ERROR = re.compile(r"failed to dial \S*containerd|failed to start containerd")

# The Engine of a classic Swarm keeps its networks in Consul. SIGHUP gives it this store if it has
# none yet, and breaks an Engine that has one (moby libnetwork/controller.go,
# `ReloadConfiguration`).
CLUSTER_STORE_OPTIONS = ("cluster-store", "cluster-advertise")
# The local Consul agent: the Engine accepts only one address.
CLUSTER_STORE_URL = f"consul://127.0.0.1:{port_numbers.CONSUL_HTTP_PORT}"
# moby v23.0.0 cmd/dockerd/daemon.go supports no store outside the Engine.
CLUSTER_STORE_REMOVED_IN = (23, 0)

# Without these the Engine cannot be in a classic Swarm, or its port is open to anybody.
REQUIRED_IN_CLASSIC = frozenset(
    (*CLUSTER_STORE_OPTIONS, "tlsverify", "tlscacert", "tlscert", "tlskey")
)

# Options whose values messages may show: they go to the journal and to Consul. Any other may be a
# secret; proxy URLs, for example, can contain passwords.
SAFE_TO_SHOW = frozenset(
    (
        "log-driver",
        "log-opts max-size",  # other log-opts may be a log server's token
        "log-opts max-file",
        "log-opts compress",
        *STORAGE_OPTIONS,
        "dns",
        "labels",
        "debug",
        "live-restore",
        "bip",
        "mtu",
        "default-network-opts",
        "default-address-pools",
        "default-runtime",
        "bridge",
        "max-concurrent-downloads",
        *CLUSTER_STORE_OPTIONS,
    )
)

MAX_QUOTED_LENGTH = 60  # characters of a name or a value that a message quotes
_LOG_OPT = "log-opts "  # what the flat name of each of `log-opts` begins with
# The MTU of the network underneath an overlay. The flat mapping makes it an option of its own, too.
DRIVER_MTU = "com.docker.network.driver.mtu"
_NETWORK_OPTS = "default-network-opts"
OVERLAY_MTU = f"{_NETWORK_OPTS} overlay {DRIVER_MTU}"


@frozen_dataclass
class DockerdFlag:
    """An option that the Engine's unit gives on the command line."""

    values: tuple[str, ...]  # one for each time that it is given
    source_file: str  # the file that sets it: a unit file, or an environment file


Flags = Mapping[str, DockerdFlag]  # by their keys in daemon.json


@frozen_dataclass
class EngineOptionsRecord:
    """What this program did to daemon.json, stored in `paths.ENGINE_RECORD`.

    A new file is unconfirmed until the Engine has been seen to run with it; see
    `agent/steps/engine.py`. All options in this record are flat.
    """

    # Our options in the newest file that was written, and in the file before that.
    options: Options = field(default_factory=dict)
    previous_options: Annotated[Options, json_records.Key("before")] = field(default_factory=dict)
    # Our options in the last known good file, and its text (None: there was no file).
    good_options: Annotated[Options, json_records.Key("kept")] = field(default_factory=dict)
    good_text: Annotated[str | None, json_records.Key("good")] = None
    # The digest of the file that the Engine has not been seen to run with yet.
    unconfirmed_digest: Annotated[str, json_records.Key("trial")] = ""
    # The digest of the old file, the new file and the Engine, so that nothing is tried twice.
    attempt: str = ""
    # Why the unconfirmed file is to be rolled back.
    rollback_reason: Annotated[str, json_records.Key("fault")] = ""
    # The digest of the last attempt that failed, and the Engine's error text for it.
    failed_attempt: Annotated[str, json_records.Key("refused")] = ""
    engine_error: Annotated[str, json_records.Key("words")] = ""
    # The Engine does not run with the good file either, so the attempt may not be the cause.
    is_cause_unknown: Annotated[bool, json_records.Key("is_open")] = False
    # When the options in use were first seen to work, in s since 1970.
    confirmed_at: Annotated[float, json_records.Key("since")] = 0.0

    @classmethod
    def parse(cls, text: str | None) -> EngineOptionsRecord:
        """Return the record that `dump` wrote, an empty one for None; raises ValueError."""
        return cls() if text is None else json_records.load(cls, text)

    def dump(self) -> str:
        """Return the text that `parse` reads."""
        return json.dumps(json_records.to_json(self), indent=1) + "\n"

    def without_unconfirmed(self) -> EngineOptionsRecord:
        """Return the record with no unconfirmed file."""
        return replace(self, unconfirmed_digest="", attempt="")

    @property
    def is_failure_caused_by_options(self) -> bool:
        """Whether the last attempt failed because of its options, and not for another reason."""
        has_other_cause = self.is_cause_unknown or CONTAINERD_ERROR.search(self.engine_error)
        return bool(self.failed_attempt) and not has_other_cause

    def is_ours(self, key: str, value: Any) -> bool:
        """Whether we have set an option to this value, and not the owner."""
        is_in_newest = key in self.options and self.options[key] == value
        is_in_earlier = key in self.previous_options and self.previous_options[key] == value
        return is_in_newest or is_in_earlier


@frozen_dataclass
class MergeResult:
    """The new content of daemon.json, or a conflict between the owner's options and the spec."""

    options: Options
    conflict: str = ""  # a message that names both sources; "" if there is no conflict
    fix: str = ""
    conflicting_key: str = ""  # the option that the owner has set differently


@frozen_dataclass
class _Desired:
    """The desired value of an option, before the owner's options are considered."""

    value: Any
    is_required: bool  # if not, the owner's value wins, from the file or the command line


_DesiredOptions = dict[str, _Desired]  # by their flat names


def digest(*texts: str | None) -> str:
    """Return a short hash of the texts; None, for a missing file, hashes differently from ""."""
    encoded = json.dumps(texts).encode()
    return hashlib.sha256(encoded).hexdigest()[:16]


# -- Reading and writing


def parse(text: str | None) -> Options:
    """Return the file's options, {} without a file; raises ValueError with what is wrong."""
    text = (text or "").removeprefix("\ufeff")  # newer Engines accept a byte-order mark, too
    if not text.strip():
        return {}
    try:
        options = document.load_json(text, file_limits.JSON_FILE, _object_without_duplicates)
    except json.JSONDecodeError as error:
        raise ValueError(f"line {error.lineno}: {error.msg}") from None
    if not isinstance(options, dict):
        raise ValueError("it holds no JSON object")
    log_opts = options.get("log-opts", {})
    if not isinstance(log_opts, dict):
        raise ValueError("its log-opts are not a JSON object")
    for name, value in log_opts.items():
        if not isinstance(value, str):
            found = _shorten(json.dumps(value))
            raise ValueError(f"log-opts {_shorten(name)} is {found}, which needs quotes")
    return options


def _object_without_duplicates(pairs: list[tuple[str, Any]]) -> Options:
    """Reject a repeated name: the Engine uses the last value, or for some options both."""
    options = dict(pairs)
    if len(options) < len(pairs):
        [(repeated, _)] = Counter(name for name, _ in pairs).most_common(1)
        raise ValueError(f"{_shorten(repeated)} is given twice")
    return options


def _shorten(text: str) -> str:
    """Shorten a name or a value so that a message can quote it."""
    return text if len(text) <= MAX_QUOTED_LENGTH else f"{text[:MAX_QUOTED_LENGTH]}…"


def dump(options: Options) -> str:
    """Return daemon.json's text."""
    return json.dumps(options, indent=4) + "\n"


def data_root(text: str | None, command: Command) -> Path:
    """Return where the Engine keeps its data, by its unit's command line or daemon.json's text."""
    flag = parse_flags(command).get("data-root")
    if flag is not None:
        return Path(flag.values[-1])
    with contextlib.suppress(ValueError):  # the step `engine` reports a damaged file
        options = parse(text)
        root = options.get("data-root") or options.get("graph")
        if isinstance(root, str) and root.startswith("/"):
            return Path(root)
    return paths.DEFAULT_DATA_ROOT


def has_cluster_store(text: str | None) -> bool:
    """Whether daemon.json sets `cluster-store`; this works even if it cannot be parsed."""
    return "cluster-store" in (text or "")


# -- Flat options


def flatten(options: Mapping[str, Any]) -> Options:
    """Return the options with each entry of `log-opts`, and the overlay MTU, as separate keys."""
    flattened = dict(options)
    log_opts = flattened.pop("log-opts", {})
    for name, value in log_opts.items():
        flattened[f"{_LOG_OPT}{name}"] = value
    with contextlib.suppress(KeyError, TypeError, AttributeError):
        drivers = copy.deepcopy(flattened[_NETWORK_OPTS])
        flattened[OVERLAY_MTU] = drivers["overlay"].pop(DRIVER_MTU)
        flattened[_NETWORK_OPTS] = {name: opts for name, opts in drivers.items() if opts}
        if not flattened[_NETWORK_OPTS]:
            del flattened[_NETWORK_OPTS]
    return flattened


def log_opts(flattened: Options) -> Options:
    """Return the `log-opts` among flat options, under their own names."""
    return {
        key.removeprefix(_LOG_OPT): value
        for key, value in flattened.items()
        if key.startswith(_LOG_OPT)
    }


def _unflatten(flattened: Options, old_file: Options) -> Options:
    """Return flat options as daemon.json has them, in the order of the old file."""
    options = {}
    for key, value in flattened.items():
        if not key.startswith(_LOG_OPT):
            options[key] = value
    opts = log_opts(flattened)
    if opts or "log-opts" in old_file:
        options["log-opts"] = opts
    if OVERLAY_MTU in options:
        mtu = {DRIVER_MTU: options.pop(OVERLAY_MTU)}
        with contextlib.suppress(TypeError, AttributeError):  # the Engine reports a malformed value
            drivers = options.get(_NETWORK_OPTS) or {}
            options[_NETWORK_OPTS] = {
                **drivers,
                "overlay": {**(drivers.get("overlay") or {}), **mtu},
            }

    in_old_order = {}
    for key in old_file:
        if key in options:
            in_old_order[key] = options[key]
    return in_old_order | options


def _top_level_key(flat_key: str) -> str:
    """Return the name in daemon.json: `log-opts` for `log-opts max-size`."""
    return flat_key.split()[0]


# -- Merging


def classic_swarm_options(address: str, *, has_store: bool) -> Options:
    """Return the options for an Engine in a classic Swarm; the cluster store only if it is ready.

    The TLS options are for the Engine's TCP port, which systemd opens for it. daemon.json cannot
    name that port: docker.service passes `-H fd://`, and an Engine accepts `hosts` from only one
    source.
    """
    options: Options = {
        "live-restore": True,
        "tlsverify": True,
        "tlscacert": str(paths.ENGINE_AUTHORITIES),
        "tlscert": str(paths.ENGINE_CERTIFICATE),
        "tlskey": str(paths.ENGINE_CERTIFICATE),
    }
    if has_store:
        options["cluster-store"] = CLUSTER_STORE_URL
        options["cluster-advertise"] = f"{address}:{port_numbers.ENGINE_PORT}"
    return options


def _as_desired(options: Options, *, is_required: bool) -> _DesiredOptions:
    return {key: _Desired(value, is_required) for key, value in options.items()}


def merge(
    engine_spec: Engine,
    dns_servers: Sequence[str],
    present: Options,
    record: EngineOptionsRecord,
    flags: Flags,
    classic: Options,
    mtu: int | None = None,
) -> MergeResult:
    """Three-way merge of the spec, the present daemon.json, and the record of what is ours in it.

    An option that the spec names is required, and a conflict with the owner's value is reported.
    The same goes for the cluster store and TLS of a classic Swarm. Our defaults (log rotation, DNS
    servers, MTU) yield to the owner's values, in the file or on the command line.

    `dns_servers` are the DNS servers for containers. `classic` is the result of
    `classic_swarm_options`, or {} for a node in a native Swarm. `mtu` is for overlay networks, if
    they need one.
    """
    flat_file = flatten(present)
    flat_spec = flatten(engine_spec.options or {})
    desired_options = _desired_log_options(engine_spec, flat_file, record, flags)
    if dns_servers:
        dns = _desired_dns_servers(dns_servers, flat_file, record)
        desired_options["dns"] = _Desired(dns, is_required=False)
    if mtu is not None:
        desired_options[OVERLAY_MTU] = _Desired(str(mtu), is_required=False)
    for key, value in classic.items():
        desired_options[key] = _Desired(value, is_required=key in REQUIRED_IN_CLASSIC)
    for key, value in flat_spec.items():
        if classic.get(key, value) != value:  # its port would be open to anybody, or to nobody
            return MergeResult(
                {},
                f"{paths.SPEC} sets {key}, which nodeagent itself sets in a classic Swarm",
                f"take {key} out of engine.options in {paths.SPEC}",
            )
    desired_options |= _as_desired(flat_spec, is_required=True)

    owners_options = _without_ours(flat_file, record)
    max_file = owners_options.get(f"{_LOG_OPT}max-file")
    compress = f"{_LOG_OPT}compress"
    if engine_spec.log is None and compress not in flat_spec and max_file in ("0", "1"):
        desired_options.pop(compress, None)  # the Engine cannot compress its only file
    ours = {}
    for key, desired in desired_options.items():
        flag = flags.get(_top_level_key(key))
        conflict = _conflict_with_owner(key, desired, owners_options, flag)
        if conflict is not None:
            return conflict
        if flag is None:
            ours[key] = desired.value
    options = _unflatten({**ours, **owners_options}, present)
    return MergeResult(options)


def _desired_log_options(
    engine_spec: Engine, flat_file: Options, record: EngineOptionsRecord, flags: Flags
) -> _DesiredOptions:
    """Return the options of `engine.log`; without it our defaults, unless others are set."""
    if engine_spec.log is not None:
        return _as_desired(_log_options(engine_spec.log), is_required=True)
    spec_options = engine_spec.options or {}
    if any(key in flags or key in spec_options for key in LOG_OPTIONS):
        return {}
    driver = flat_file.get("log-driver")
    if driver is not None and not record.is_ours("log-driver", driver):
        return {}
    default = _log_options(Log())
    return _as_desired(default, is_required=False)


def _log_options(log: Log) -> Options:
    return {
        "log-driver": log.driver,
        f"{_LOG_OPT}max-size": log.max_size,
        f"{_LOG_OPT}max-file": str(log.max_file),
        f"{_LOG_OPT}compress": "true",
    }


def _desired_dns_servers(
    dns_servers: Sequence[str], flat_file: Options, record: EngineOptionsRecord
) -> list[str]:
    """Return the servers, in the order of the file if they are the same.

    Some DHCP servers list them in a different order each time, which is not worth a restart.
    """
    old = flat_file.get("dns", [])
    if record.is_ours("dns", old) and sorted(old) == sorted(dns_servers):
        return list(old)
    return list(dns_servers)


def _conflict_with_owner(
    key: str, desired: _Desired, owners_options: Options, flag: DockerdFlag | None
) -> MergeResult | None:
    """Return the conflict if the owner has set a required option to a different value."""
    if not desired.is_required:
        return None
    if flag is not None:
        if _flag_sets_value(flag, key, desired.value):
            return None
        owners_setting = f"--{_top_level_key(key)}={','.join(flag.values)} in {flag.source_file}"
        return _conflict(key, owners_setting, desired.value, flag.source_file)
    if key not in owners_options or owners_options[key] == desired.value:
        return None
    owners_setting = f"{json.dumps(owners_options[key])} in {paths.DAEMON_JSON}"
    return _conflict(key, owners_setting, desired.value, str(paths.DAEMON_JSON))


def _conflict(key: str, owners_setting: str, value: Any, source_file: str) -> MergeResult:
    fix = f"remove one of the two, in {source_file} or {paths.SPEC}"
    if key in STORAGE_OPTIONS:  # without the owner's value, the Engine would not find its data
        fix = f"remove {key} from engine.options, or set it as in {source_file}"
    is_number = isinstance(value, (bool, int, float))
    if key in SAFE_TO_SHOW or _top_level_key(key) in SAFE_TO_SHOW or is_number:
        message = f"{key} is {owners_setting} and {json.dumps(value)} by {paths.SPEC}"
    else:
        message = f"{key} has different values in {source_file} and {paths.SPEC}"
    return MergeResult({}, message, fix, conflicting_key=key)


def _flag_sets_value(flag: DockerdFlag, key: str, value: Any) -> bool:
    """Whether a flag gives an option this value."""
    if key.startswith(_LOG_OPT):
        return f"{key.removeprefix(_LOG_OPT)}={value}" in flag.values
    entries = value if isinstance(value, list) else [value]
    wanted_values: list[str] = []
    for entry in entries:
        text = "true" if entry is True else str(entry)
        wanted_values.append(text)
    return list(flag.values) == wanted_values


# -- Ownership and comparison


def our_options(options: Options, old_file: Options, record: EngineOptionsRecord) -> Options:
    """Return our options in a new file, flat: those that differ from the old file, or were ours.

    `STORAGE_OPTIONS` are never ours, so that they are never replaced or removed.
    """
    old = flatten(old_file)
    ours = {}
    for key, value in flatten(options).items():
        is_new = key not in old or old[key] != value
        if key not in STORAGE_OPTIONS and (is_new or record.is_ours(key, value)):
            ours[key] = value
    return ours


def without_our_options(present: Options, record: EngineOptionsRecord) -> Options:
    """Return what daemon.json holds without our options."""
    owners_options = _without_ours(flatten(present), record)
    return _unflatten(owners_options, present)


def _without_ours(flattened: Options, record: EngineOptionsRecord) -> Options:
    owners_options = {}
    for key, value in flattened.items():
        if not record.is_ours(key, value):
            owners_options[key] = value
    return owners_options


def normalize_for_comparison(value: Any) -> Any:
    """Return a value in a form in which daemon.json and GET /info can be compared.

    The Engine reports lists in any order, and appends a slash to the URL of a mirror.
    """
    if isinstance(value, list):
        entries = [json.dumps(normalize_for_comparison(entry), sort_keys=True) for entry in value]
        return sorted(entries)
    if isinstance(value, str):
        return value.rstrip("/")
    return value


def is_same(one_file: Options, other_file: Options) -> bool:
    """Whether two files have the same options; empty `log-opts` count as none."""
    return flatten(one_file) == flatten(other_file)


# -- Reload or restart

# The options that a running Engine reloads on SIGHUP and that GET /info shows afterwards (moby
# daemon/reload.go, 20.10 to 28.5).
RELOADABLE = frozenset(("labels", "debug", "registry-mirrors"))
# From the first version up to, but not including, the second, containers that are started after a
# SIGHUP have no DNS servers, and GET /info does not show it (moby daemon/reload.go, fixed in
# 29.3.0).
VERSIONS_LOSING_DNS_ON_RELOAD = ((29, 0), (29, 3))
# Likewise, after a SIGHUP GET /info has default-address-pools with an invalid prefix, on which
# `docker info` fails (https://github.com/moby/moby/pull/53812).
VERSIONS_LOSING_POOLS_ON_RELOAD = ((29, 0), (29, 8, 2))


def loses_dns_in_reload(build: str) -> bool:
    """Whether a SIGHUP leaves the containers that this Engine starts later without DNS servers."""
    first, fixed = VERSIONS_LOSING_DNS_ON_RELOAD
    return first <= major_minor(build) < fixed


def is_damaged_by_reload(build: str, options: Collection[str]) -> bool:
    """Whether a SIGHUP damages a setting of this Engine; `options` are the names of its options."""
    first, fixed = VERSIONS_LOSING_POOLS_ON_RELOAD
    loses_pools = "default-address-pools" in options and first <= version_numbers(build) < fixed
    return loses_pools or loses_dns_in_reload(build)


def is_reloadable(old_file: Options, new_file: Options, *, has_store: bool) -> bool:
    """Whether a running Engine can go from one file to the other without a restart.

    `has_store`: it already stores its networks in Consul, and cannot switch to another store.
    """
    old = flatten(old_file)
    new = flatten(new_file)
    changed: set[str] = set()
    for key in old.keys() | new.keys():
        if old.get(key) != new.get(key):
            changed.add(key)
    reloadable = set(RELOADABLE)
    if not has_store and old.keys().isdisjoint(CLUSTER_STORE_OPTIONS):
        reloadable |= set(CLUSTER_STORE_OPTIONS)
    return changed <= reloadable & new.keys()  # SIGHUP does not reset a removed option


# -- Flags of dockerd

SHORT_FLAGS = {
    "H": "hosts",
    "D": "debug",
    "G": "group",
    "b": "bridge",
    "p": "pidfile",
    "s": "storage-driver",
    "l": "log-level",
    "g": "data-root",
    "graph": "data-root",  # its name until 17.05, which Engines before 23.0 still accept
}


def parse_flags(command: Command) -> Flags:
    """Return the options on a command line of dockerd, under their names in daemon.json."""
    flags: dict[str, DockerdFlag] = {}
    for position, word in enumerate(command):
        match = re.match(r"--?([A-Za-z][A-Za-z0-9-]*)(?:=(.*))?$", word.text)
        if match is None:
            continue
        name, value = match.groups()
        if value is None:
            value = _value_after(command, position)
        key = KEY_BY_FLAG.get(name, name)
        if name in SHORT_FLAGS:
            key = SHORT_FLAGS[name]
        earlier = flags[key].values if key in flags else ()
        flags[key] = DockerdFlag((*earlier, value), word.source_file)
    return flags


def _value_after(command: Command, position: int) -> str:
    """Return the value of a flag without `=`: the next word, or "true" if that is a flag, too."""
    following = command[position + 1 :]
    if not following or following[0].text.startswith("-"):
        return "true"
    return following[0].text


def flag_values(flags: Flags) -> FlagValues:
    """Return the values alone, as the functions of `start_failures.py` take them."""
    return {key: flag.values for key, flag in flags.items()}
