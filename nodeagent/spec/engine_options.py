"""The Engine's options: what its owner has set, what the spec asks for, and both merged.

All functions are pure: texts and data in, texts and data out. The step `engine` writes the result
to daemon.json and keeps a `Record` of it; by that record the next merge tells our options from the
owner's. What an Engine refuses to have is in `engine_limits`.

Merging and comparing work on a flat mapping, in which each of `log-opts` is an option by itself,
named `log-opts max-size`: the owner may have set one of them and left the others to us.
"""

from __future__ import annotations

import contextlib
import copy
import hashlib
import json
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from nodeagent import paths
from nodeagent.machine import json_text
from nodeagent.machine.dockerd_flags import version_of
from nodeagent.machine.model import Word
from nodeagent.spec.daemon_json_schema import KEY_OF_FLAG
from nodeagent.spec.spec import Engine, Log

Options = dict[str, Any]  # by their keys in daemon.json
FlagValues = Mapping[str, Sequence[str]]  # the same, as flags: all values that are given
Command = Sequence[Word]  # that of the Engine's unit

DEFAULT_DATA_ROOT = Path("/var/lib/docker")

SHORT_FLAGS = {
    "H": "hosts",
    "D": "debug",
    "G": "group",
    "b": "bridge",
    "p": "pidfile",
    "s": "storage-driver",
    "l": "log-level",
    "g": "data-root",
    "graph": "data-root",  # its name until 17.05, which Engines before 23.0 still take
}

# What a running Engine takes over on SIGHUP, among the options that GET /info shows afterwards
# (moby daemon/reload.go, 20.10 to 28.5).
RELOADABLE = frozenset(("labels", "debug", "registry-mirrors"))

# From the first version to before the second, containers that are started after a SIGHUP have no
# DNS servers, and GET /info does not show it (moby daemon/reload.go, mended in 29.3.0).
LOSES_DNS_IN_RELOAD = ((29, 0), (29, 3))

# An Engine that ends with these words has not come to its options (moby daemon/daemon.go,
# `NewDaemon`, and cmd/dockerd/daemon_unix.go, `initContainerd`).
NO_CONTAINERD = re.compile(r"failed to dial \S*containerd|failed to start containerd")

# The Engine of a classic Swarm keeps its networks in Consul. SIGHUP gives it this store if it has
# none yet, and breaks an Engine that has one (moby libnetwork/controller.go,
# `ReloadConfiguration`).
STORE = ("cluster-store", "cluster-advertise")
# The local agent: the Engine takes one address only.
STORE_URL = f"consul://127.0.0.1:{paths.CONSUL_HTTP_PORT}"
CLASSIC_BEFORE = (23, 0)  # moby v23.0.0 cmd/dockerd/daemon.go: no store outside the Engine

# Without these the Engine is in no classic Swarm, or its port is open to anybody.
REQUIRED_IN_CLASSIC = frozenset((*STORE, "tlsverify", "tlscacert", "tlscert", "tlskey"))

# Options whose values messages may show: they go to the journal and to Consul. Any other may be a
# secret; proxies, for one, are given with passwords.
SHOWN = frozenset(
    (
        "log-driver",
        "log-opts",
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
        *STORE,
    )
)

MAX_QUOTED = 60  # characters of a name or a value, in a sentence
_LOG_OPT = "log-opts "  # what the flat name of each of `log-opts` begins with
# The MTU of the network below an overlay. It is an option by itself, too, wherever it stands.
DRIVER_MTU = "com.docker.network.driver.mtu"
_NETWORK_OPTS = "default-network-opts"
OVERLAY_MTU = f"{_NETWORK_OPTS} overlay {DRIVER_MTU}"


@dataclass(frozen=True)
class Flag:
    """An option that the Engine's unit gives on the command line."""

    values: tuple[str, ...]  # one for each time that it is given
    place: str  # the file in which it stands: a unit, or one with the unit's environment


Flags = Mapping[str, Flag]  # by their keys in daemon.json


@dataclass(frozen=True)
class Record:
    """What this program did to daemon.json, kept on disk in `paths.ENGINE_RECORD`.

    A new file is on trial until the Engine has been seen to run with it; the module `engine_trial`
    says how that goes. All options in here are flat.
    """

    options: Options = field(default_factory=dict)  # ours in the newest file that was written
    before: Options = field(default_factory=dict)  # ours in the file before that
    kept: Options = field(default_factory=dict)  # ours in `good`
    good: str | None = None  # the text that the Engine ran with before the trial; None: no file
    trial: str = ""  # the digest of the file on trial
    attempt: str = ""  # the digest of old file, new file and Engine: the same is not tried twice
    fault: str = ""  # why the file on trial is to be taken back
    refused: str = ""  # the digest of the last attempt that failed
    words: str = ""  # what the Engine said when it failed
    is_open: bool = False  # the Engine does not run with `good` either: the attempt may be right
    since: float = 0.0  # when the options in use were first seen to work, in s since 1970

    @classmethod
    def parse(cls, text: str | None) -> Record:
        """Return the record that `dump` wrote, an empty one for None; raises ValueError."""
        try:
            stored = json_text.parse("{}" if text is None else text)
            known = {}
            for name, value in stored.items():
                if name in _RECORD_FIELDS:
                    known[name] = value
            record = cls(**known)
        except (TypeError, AttributeError) as error:
            raise ValueError(str(error)) from error
        for options in (record.options, record.before, record.kept):
            if not isinstance(options, dict):
                type_name = type(options).__name__
                raise ValueError(f"'{type_name}' object is not a mapping")
        return record

    def dump(self) -> str:
        """Return the text that `parse` reads."""
        return json.dumps(asdict(self), indent=1) + "\n"

    def without_trial(self) -> Record:
        """Return the record once no file is on trial any more."""
        return replace(self, trial="", attempt="")

    @property
    def blames_options(self) -> bool:
        """Whether the options of the refused attempt were what the Engine did not run with."""
        has_other_cause = self.is_open or NO_CONTAINERD.search(self.words)
        return bool(self.refused) and not has_other_cause

    def is_ours(self, key: str, value: Any) -> bool:
        """Whether we have set an option to this value, and not the owner."""
        is_in_newest = key in self.options and self.options[key] == value
        is_in_earlier = key in self.before and self.before[key] == value
        return is_in_newest or is_in_earlier


_RECORD_FIELDS = Record.__dataclass_fields__


def digest(*texts: str | None) -> str:
    """Return what tells texts apart; None, for a file that is not there, differs from ""."""
    encoded = json.dumps(texts).encode()
    return hashlib.sha256(encoded).hexdigest()[:16]


# -- files and command lines


def parse(text: str | None) -> Options:
    """Return the file's options, {} without a file; raises ValueError with what is wrong."""
    text = (text or "").removeprefix("\ufeff")  # newer Engines take a byte-order mark as well
    if not text.strip():
        return {}
    try:
        options = json_text.parse(text, _object_without_repetition)
    except json.JSONDecodeError as error:
        raise ValueError(f"line {error.lineno}: {error.msg}") from None
    if not isinstance(options, dict):
        raise ValueError("it holds no JSON object")
    log_opts = options.get("log-opts", {})
    if not isinstance(log_opts, dict):
        raise ValueError("its log-opts are not a JSON object")
    for name, value in log_opts.items():
        if not isinstance(value, str):
            found = _beginning(json.dumps(value))
            raise ValueError(f"log-opts {_beginning(name)} is {found}, which needs quotes")
    return options


def _object_without_repetition(pairs: list[tuple[str, Any]]) -> Options:
    """Refuse a name that is given twice: the Engine takes the last, or for some options both."""
    options = dict(pairs)
    if len(options) < len(pairs):
        [(repeated, _)] = Counter(name for name, _ in pairs).most_common(1)
        raise ValueError(f"{_beginning(repeated)} is given twice")
    return options


def _beginning(text: str) -> str:
    """Return as much of a name or a value as a sentence can quote."""
    return text if len(text) <= MAX_QUOTED else f"{text[:MAX_QUOTED]}…"


def dump(options: Options) -> str:
    """Return daemon.json's text."""
    return json.dumps(options, indent=4) + "\n"


def flags(command: Command) -> Flags:
    """Return the options on a command line of dockerd, under their names in daemon.json."""
    flags: dict[str, Flag] = {}
    for position, word in enumerate(command):
        match = re.match(r"--?([A-Za-z][A-Za-z0-9-]*)(?:=(.*))?$", word.text)
        if match is None:
            continue
        name, value = match.groups()
        if value is None:
            value = _value_after(command, position)
        key = KEY_OF_FLAG.get(name, name)
        if name in SHORT_FLAGS:
            key = SHORT_FLAGS[name]
        earlier = flags[key].values if key in flags else ()
        flags[key] = Flag((*earlier, value), word.place)
    return flags


def _value_after(command: Command, position: int) -> str:
    """Return the value of a flag without `=`: the next word, or "true" if that is a flag, too."""
    following = command[position + 1 :]
    if not following or following[0].text.startswith("-"):
        return "true"
    return following[0].text


def flag_values(flags: Flags) -> FlagValues:
    """Return the values alone, as the functions of `engine_limits` take them."""
    return {key: flag.values for key, flag in flags.items()}


def data_root(text: str | None, command: Command) -> Path:
    """Return where the Engine keeps its data, by its unit's command line or daemon.json's text."""
    flag = flags(command).get("data-root")
    if flag is not None:
        return Path(flag.values[-1])
    with contextlib.suppress(ValueError):  # the step `engine` says what is wrong with the file
        options = parse(text)
        root = options.get("data-root") or options.get("graph")
        if isinstance(root, str) and root.startswith("/"):
            return Path(root)
    return DEFAULT_DATA_ROOT


def names_store(text: str | None) -> bool:
    """Whether daemon.json gives the Engine a store outside it, even if it cannot be parsed."""
    return "cluster-store" in (text or "")


# -- flat options


def flat(options: Mapping[str, Any]) -> Options:
    """Return the options with each of `log-opts` as an option by itself."""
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


def _unflat(flattened: Options, old_file: Options) -> Options:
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
        with contextlib.suppress(TypeError, AttributeError):  # the Engine says what is wrong there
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


def _option_of(flat_key: str) -> str:
    """Return the name in daemon.json: `log-opts` for `log-opts max-size`."""
    return flat_key.split()[0]


# -- merging


def classic(address: str, *, has_store: bool) -> Options:
    """Return what an Engine in a classic Swarm is to have; the store only once there is one.

    TLS is for its port, which systemd opens for it and the file could not name: docker.service says
    `-H fd://`, and an Engine takes `hosts` from one place.
    """
    options: Options = {
        "live-restore": True,
        "tlsverify": True,
        "tlscacert": str(paths.ENGINE_AUTHORITIES),
        "tlscert": str(paths.ENGINE_CERTIFICATE),
        "tlskey": str(paths.ENGINE_CERTIFICATE),
    }
    if has_store:
        options["cluster-store"] = STORE_URL
        options["cluster-advertise"] = f"{address}:{paths.ENGINE_PORT}"
    return options


@dataclass(frozen=True)
class Merged:
    """What daemon.json is to hold; or a contradiction between the owner's options and the spec."""

    options: Options
    conflict: str = ""  # a sentence that names both places; "" if there is none
    fix: str = ""
    conflicting_key: str = ""  # of the option that the owner has set otherwise


@dataclass(frozen=True)
class _Target:
    """What an option is to be, before the owner's own options are looked at."""

    value: Any
    is_required: bool  # else the owner's value stays, in the file or on the command line


_Targets = dict[str, _Target]  # by their flat names


def _targets(options: Options, *, is_required: bool) -> _Targets:
    return {key: _Target(value, is_required) for key, value in options.items()}


def merge(
    asked: Engine,
    servers: Sequence[str],
    present: Options,
    record: Record,
    flags: Flags,
    classic: Options,
    mtu: int | None = None,
) -> Merged:
    """Merge three ways: what the spec asks, what daemon.json holds, what of that is ours.

    What the spec names must come true, or the contradiction is reported; so must the store and TLS
    of a classic Swarm. What is left to us (log rotation, DNS servers, MTU) gives way to the
    owner's, in the file or on the command line.

    `servers` are those that containers are to ask for names. `classic` is what the function of that
    name returns; {} for a node in a native Swarm. `mtu` is for overlay networks, if they need one.
    """
    flat_file = flat(present)
    flat_spec = flat(asked.options or {})
    targets = _log_targets(asked, flat_file, record, flags)
    if servers:
        dns = _dns_target(servers, flat_file, record)
        targets["dns"] = _Target(dns, is_required=False)
    if mtu is not None:
        targets[OVERLAY_MTU] = _Target(str(mtu), is_required=False)
    for key, value in classic.items():
        targets[key] = _Target(value, is_required=key in REQUIRED_IN_CLASSIC)
    for key, value in flat_spec.items():
        if classic.get(key, value) != value:  # its port would be open to anybody, or to nobody
            return Merged(
                {},
                f"{paths.SPEC} gives {key}, which the Engine of a classic Swarm has from nodeagent",
                f"take {key} out of engine.options in {paths.SPEC}",
            )
    targets |= _targets(flat_spec, is_required=True)

    owners = _without_ours(flat_file, record)
    max_file = owners.get(f"{_LOG_OPT}max-file")
    if asked.log is None and max_file in ("0", "1"):
        targets.pop(f"{_LOG_OPT}compress", None)  # the Engine cannot compress its only file
    ours = {}
    for key, target in targets.items():
        flag = flags.get(_option_of(key))
        conflict = _conflict_with_owner(key, target, owners, flag)
        if conflict is not None:
            return conflict
        if flag is None:
            ours[key] = target.value
    options = _unflat({**ours, **owners}, present)
    return Merged(options)


def _log_targets(asked: Engine, flat_file: Options, record: Record, flags: Flags) -> _Targets:
    """Return log rotation as the spec has it; else ours, unless the owner chose a driver."""
    if asked.log is not None:
        return _targets(_log_options(asked.log), is_required=True)
    if "log-driver" in flags or "log-opts" in flags:
        return {}
    driver = flat_file.get("log-driver")
    if driver is not None and not record.is_ours("log-driver", driver):
        return {}
    default = _log_options(Log())
    return _targets(default, is_required=False)


def _log_options(log: Log) -> Options:
    return {
        "log-driver": log.driver,
        f"{_LOG_OPT}max-size": log.max_size,
        f"{_LOG_OPT}max-file": str(log.max_file),
        f"{_LOG_OPT}compress": "true",
    }


def _dns_target(servers: Sequence[str], flat_file: Options, record: Record) -> list[str]:
    """Return the servers, in the order of the file if they are the same.

    Some DHCP servers name them in another order each time, which is worth no restart.
    """
    old = flat_file.get("dns", [])
    if record.is_ours("dns", old) and sorted(old) == sorted(servers):
        return list(old)
    return list(servers)


def _conflict_with_owner(
    key: str, target: _Target, owners: Options, flag: Flag | None
) -> Merged | None:
    """Return the contradiction, if the owner has set an option otherwise than it has to be."""
    if not target.is_required:
        return None
    if flag is not None:
        if _gives(flag, key, target.value):
            return None
        owners_setting = f"--{_option_of(key)}={','.join(flag.values)} in {flag.place}"
        return _conflict(key, owners_setting, target.value, flag.place)
    if key not in owners or owners[key] == target.value:
        return None
    owners_setting = f"{json.dumps(owners[key])} in {paths.DAEMON_JSON}"
    return _conflict(key, owners_setting, target.value, str(paths.DAEMON_JSON))


def _conflict(key: str, owners_setting: str, value: Any, place: str) -> Merged:
    fix = f"remove one of the two, in {place} or {paths.SPEC}"
    is_number = isinstance(value, (bool, int, float))
    if _option_of(key) in SHOWN or is_number:
        both = f"{key} is {owners_setting} and {json.dumps(value)} by {paths.SPEC}"
    else:
        both = f"{key} is one thing in {place} and another by {paths.SPEC}"
    return Merged({}, both, fix, conflicting_key=key)


def _gives(flag: Flag, key: str, value: Any) -> bool:
    """Whether a flag gives an option this value."""
    if key.startswith(_LOG_OPT):
        return f"{key.removeprefix(_LOG_OPT)}={value}" in flag.values
    entries = value if isinstance(value, list) else [value]
    wanted_values: list[str] = []
    for entry in entries:
        text = "true" if entry is True else str(entry)
        wanted_values.append(text)
    return list(flag.values) == wanted_values


# -- what is ours, and what has changed


def ours(options: Options, old_file: Options, record: Record) -> Options:
    """Return which options of a new file are ours, flat, by the file that it replaces."""
    old = flat(old_file)
    ours = {}
    for key, value in flat(options).items():
        is_new = key not in old or old[key] != value
        if is_new or record.is_ours(key, value):
            ours[key] = value
    return ours


def owners_alone(present: Options, record: Record) -> Options:
    """Return what daemon.json holds without our options."""
    owners = _without_ours(flat(present), record)
    return _unflat(owners, present)


def _without_ours(flattened: Options, record: Record) -> Options:
    owners = {}
    for key, value in flattened.items():
        if not record.is_ours(key, value):
            owners[key] = value
    return owners


def plain(value: Any) -> Any:
    """Return a value in a form in which that of daemon.json and that of GET /info are equal.

    The Engine shows lists in any order, and puts a slash behind the address of a mirror.
    """
    if isinstance(value, list):
        entries = [json.dumps(plain(entry), sort_keys=True) for entry in value]
        return sorted(entries)
    if isinstance(value, str):
        return value.rstrip("/")
    return value


def is_same(one_file: Options, other_file: Options) -> bool:
    """Whether two files say the same: no `log-opts` and empty ones do."""
    return flat(one_file) == flat(other_file)


def loses_dns_in_reload(build: str) -> bool:
    """Whether a SIGHUP takes the DNS servers from containers that this Engine starts later."""
    first, mended = LOSES_DNS_IN_RELOAD
    return first <= version_of(build) < mended


def is_reloadable(old_file: Options, new_file: Options, *, has_store: bool) -> bool:
    """Whether a running Engine can go from one file to the other without a restart.

    `has_store`: it keeps its networks in Consul already, and cannot take another store.
    """
    old = flat(old_file)
    new = flat(new_file)
    changed: set[str] = set()
    for key in old.keys() | new.keys():
        if old.get(key) != new.get(key):
            changed.add(key)
    reloadable = set(RELOADABLE)
    if not has_store and old.keys().isdisjoint(STORE):
        reloadable |= set(STORE)
    return changed <= reloadable & new.keys()  # SIGHUP leaves what was taken out as it was
