"""Compares two specs of a service, field by field, under the names that a Compose file uses.

Specs that mean the same are equal here, although the Swarm would restart tasks for them: a default
may be left out, and most lists may have any order. A field that this module does not know is
compared too, under the Engine's name for it. The settings that `deploy` has added are not.
"""

from __future__ import annotations

import posixpath
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Literal

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import MIB
from nodeagent.machine.image_store.references import directory_digest
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.services import SECRETS_DIRECTORY, FileReference, short_image
from nodeagent.shared.added_settings import without_added

#: A change of `task` or `endpoint` restarts tasks; one of `placement` those that no longer meet it.
Part = Literal["task", "placement", "endpoint", "service"]
Field = tuple[str, str]  # its path in the spec, and the item if it is a list or a mapping

_CONTAINER = "TaskTemplate.ContainerSpec"
_SECOND_NS = 10**9


def _duration(value_ns: int) -> str:
    return f"{value_ns / _SECOND_NS:g}s"


def _size(value: int) -> str:
    return f"{value // MIB}M" if value % MIB == 0 else f"{value} bytes"


def _processors(value: int) -> str:
    return f"{value / 10**9:g}"


def _boolean(value: bool) -> str:
    return str(value).lower()


def _is_from_project(mount: Mapping[str, Any]) -> bool:
    return bool(directory_digest(str(mount.get("Source"))))


def _mount(mount: JsonObject) -> str:
    if _is_from_project(mount):
        return "the project's files"
    return str(mount.get("Source") or mount.get("Type")) + ":ro" * bool(mount.get("ReadOnly"))


def _target(mount: JsonObject) -> str:
    return posixpath.normpath(str(mount.get("Target", "")))


def _ulimit(limit: JsonObject) -> str:
    return f"{limit.get('Soft', 0)}:{limit.get('Hard', 0)}"


def _port(port: JsonObject) -> str:
    published = f"{port['PublishedPort']}:" if port.get("PublishedPort") else ""
    mode = " (host)" if port.get("PublishMode") == "host" else ""
    return f"{published}{port.get('TargetPort')}/{port.get('Protocol') or 'tcp'}{mode}"


def _file_path(reference: JsonObject) -> str:
    return FileReference(reference).path.removeprefix(f"{SECRETS_DIRECTORY}/")


def _file_without_path(reference: JsonObject) -> JsonObject:
    return {**reference, "File": {**(reference.get("File") or {}), "Name": ""}}


@frozen_dataclass
class _Rule:
    """How to name, compare and print one field."""

    name: str
    show: Callable[[Any], str] | None = None  # without it, values may be secret and are not printed
    default: Any = None  # what the Engine uses if it is not set; a zero then has a meaning
    item: Callable[[Any], str] | None = None  # names an item of a list whose order has no effect
    rest: Callable[[Any], Any] = lambda item: item  # what is compared, apart from that name
    is_mapping: bool = False  # its keys are the user's


def _update_rules(path: str, name: str) -> dict[str, _Rule]:
    return {
        f"{path}.Parallelism": _Rule(f"{name}.parallelism", str, 1),
        f"{path}.Delay": _Rule(f"{name}.delay", _duration),
        f"{path}.FailureAction": _Rule(f"{name}.failure_action", str, "pause"),
        f"{path}.Monitor": _Rule(f"{name}.monitor", _duration, 5 * _SECOND_NS),
        f"{path}.MaxFailureRatio": _Rule(f"{name}.max_failure_ratio", str),
        f"{path}.Order": _Rule(f"{name}.order", str, "stop-first"),
    }


_CONTAINER_RULES = {
    "Image": _Rule("image", short_image),
    "Command": _Rule("entrypoint"),
    "Args": _Rule("command"),
    "Env": _Rule("environment", item=lambda entry: entry.partition("=")[0]),
    "Labels": _Rule("labels", is_mapping=True),
    "Hostname": _Rule("hostname", str),
    "Dir": _Rule("working_dir", str),
    "User": _Rule("user", str),
    "Groups": _Rule("group_add", item=str),
    "Init": _Rule("init", _boolean, default="the Engine's default"),
    "TTY": _Rule("tty", _boolean),
    "OpenStdin": _Rule("stdin_open", _boolean),
    "ReadOnly": _Rule("read_only", _boolean),
    "StopSignal": _Rule("stop_signal", str),
    "StopGracePeriod": _Rule("stop_grace_period", _duration, 10 * _SECOND_NS),
    "Isolation": _Rule("isolation", str, "default"),
    "OomScoreAdj": _Rule("oom_score_adj", str),
    "Mounts": _Rule("volumes", _mount, item=_target, rest=lambda mount: mount | {"Target": ""}),
    "Secrets": _Rule(
        "secrets", lambda each: each["SecretName"], item=_file_path, rest=_file_without_path
    ),
    "Configs": _Rule(
        "configs", lambda each: each["ConfigName"], item=_file_path, rest=_file_without_path
    ),
    "Hosts": _Rule("extra_hosts", item=str),
    "DNSConfig.Nameservers": _Rule("dns", " ".join),
    "DNSConfig.Search": _Rule("dns_search", " ".join),
    "DNSConfig.Options": _Rule("dns_opt", " ".join),
    "Sysctls": _Rule("sysctls", str, is_mapping=True),
    "Ulimits": _Rule("ulimits", _ulimit, item=lambda limit: limit["Name"]),
    "CapabilityAdd": _Rule("cap_add", item=str),
    "CapabilityDrop": _Rule("cap_drop", item=str),
    "Privileges.NoNewPrivileges": _Rule("security_opt no-new-privileges", _boolean),
    "Privileges.Seccomp": _Rule("security_opt seccomp"),
    "Privileges.AppArmor": _Rule("security_opt apparmor"),
    "Privileges.SELinuxContext": _Rule("security_opt label"),
    "Healthcheck.Test": _Rule("healthcheck.test"),
    "Healthcheck.Interval": _Rule("healthcheck.interval", _duration),
    "Healthcheck.Timeout": _Rule("healthcheck.timeout", _duration),
    "Healthcheck.StartPeriod": _Rule("healthcheck.start_period", _duration),
    "Healthcheck.StartInterval": _Rule("healthcheck.start_interval", _duration),
    "Healthcheck.Retries": _Rule("healthcheck.retries", str),
}
_TASK_RULES = {
    "Networks": _Rule("networks", item=lambda network: network["Target"]),
    "LogDriver.Name": _Rule("logging.driver", str),
    "LogDriver.Options": _Rule("logging.options", is_mapping=True),
    "Resources.Limits.NanoCPUs": _Rule("limits.cpus", _processors),
    "Resources.Limits.MemoryBytes": _Rule("limits.memory", _size),
    "Resources.Limits.Pids": _Rule("limits.pids", str),
    "Resources.Reservations.NanoCPUs": _Rule("reservations.cpus", _processors),
    "Resources.Reservations.MemoryBytes": _Rule("reservations.memory", _size),
    "Resources.Reservations.GenericResources": _Rule("reservations.generic_resources"),
    "RestartPolicy.Condition": _Rule("restart_policy.condition", str, "any"),
    "RestartPolicy.Delay": _Rule("restart_policy.delay", _duration, 5 * _SECOND_NS),
    "RestartPolicy.MaxAttempts": _Rule("restart_policy.max_attempts", str),
    "RestartPolicy.Window": _Rule("restart_policy.window", _duration),
    "Placement.Constraints": _Rule(
        "constraints", item=lambda text: "".join(text.split()), rest=bool
    ),
    "Placement.Preferences": _Rule("placement.preferences"),
    "Placement.MaxReplicas": _Rule("max_replicas_per_node", str),
}
_RULES = {
    **{f"{_CONTAINER}.{path}": rule for path, rule in _CONTAINER_RULES.items()},
    **{f"TaskTemplate.{path}": rule for path, rule in _TASK_RULES.items()},
    "Mode.Replicated.Replicas": _Rule("replicas", str, 1),
    "Mode.ReplicatedJob.TotalCompletions": _Rule("replicas", str, 1),
    "Mode.ReplicatedJob.MaxConcurrent": _Rule("concurrent replicas", str, 1),
    "EndpointSpec.Mode": _Rule("endpoint_mode", str, "vip"),
    "EndpointSpec.Ports": _Rule("ports", item=_port),
    "Labels": _Rule("deploy.labels", is_mapping=True),
    **_update_rules("UpdateConfig", "update_config"),
    **_update_rules("RollbackConfig", "rollback_config"),
}
#: These follow from other fields, or are not the file's to decide.
_NOT_COMPARED = tuple(
    f"TaskTemplate.{path}" for path in ("ForceUpdate", "Runtime", "Placement.Platforms")
)
#: Within a list's items. The Swarm does not store `Consistency`.
_KEYS_NOT_COMPARED = ("SecretID", "ConfigID", "Consistency")
_ITEM_DEFAULTS = {"Protocol": "tcp", "PublishMode": "ingress", "Propagation": "rprivate"}
_USERS_MAPPINGS = ("Labels", "Options", "DriverOpts")
#: The file's names for the settings within a list's item.
_ITEM_SETTINGS = {
    "Aliases": "aliases",
    "DriverOpts": "driver_opts",
    "BindOptions": "bind",
    "TmpfsOptions": "tmpfs",
    "VolumeOptions": "volume",
    "File": "uid, gid or mode",
}


@frozen_dataclass
class Difference:
    """One changed field. `before` and `after` are None unless the values may be printed."""

    name: str
    part: Part
    change: Literal["added", "removed", "changed"]
    before: str | None = None
    after: str | None = None

    def __str__(self) -> str:
        if self.before == self.after:
            return f"{self.name}: {self.change}"
        return f"{self.name}: {self.before or 'none'} → {self.after or 'none'}"


def differences(before: JsonObject, after: JsonObject) -> list[Difference]:
    """Compare two specs that refer to their networks in the same way, by name or by id."""
    old = dict(_fields(without_added(before, unless_in=without_added(after)), ""))
    new = dict(_fields(without_added(after, unless_in=without_added(before)), ""))
    changed = [field for field in {**new, **old} if old.get(field) != new.get(field)]
    order = list(_RULES)
    changed.sort(key=lambda field: (order.index(field[0]) if field[0] in _RULES else -1, field))
    return [_describe(field, old.get(field), new.get(field)) for field in changed]


def _describe(field: Field, old: Any, new: Any) -> Difference:
    path, item = field
    rule = _RULES.get(path, _Rule(path))
    name, part = f"{rule.name} {item}".strip(), _part_of(path)
    if rule.default is not None:
        old, new = (rule.default if each is None else each for each in (old, new))
    before, after = _show(rule, old), _show(rule, new)
    if before == after and isinstance(old, Mapping) and isinstance(new, Mapping):
        settings = [text for key, text in _ITEM_SETTINGS.items() if old.get(key) != new.get(key)]
        settings += ["files"] * _is_from_project(new)
        name += f" ({', '.join(settings)})" if settings else ""
    if old is None:
        return Difference(name, part, "added", before, after)
    return Difference(name, part, "removed" if new is None else "changed", before, after)


def _show(rule: _Rule, value: Any) -> str | None:
    return rule.show(value) if rule.show and value is not None else None


def _part_of(path: str) -> Part:
    if path.startswith("TaskTemplate.Placement"):
        return "placement"
    if path.startswith("TaskTemplate"):
        return "task"
    return "endpoint" if path.startswith("EndpointSpec") else "service"


def _fields(value: Any, path: str) -> Iterator[tuple[Field, Any]]:
    """Yield the fields that do not have their default."""
    rule = _RULES.get(path)
    if value is None or value == "" or path in _NOT_COMPARED:
        return
    if rule is None and isinstance(value, Mapping):
        for key, inner in value.items():
            yield from _fields(inner, f"{path}.{key}".lstrip("."))
    elif rule and rule.is_mapping:
        yield from (((path, key), inner) for key, inner in value.items())
    elif rule and rule.item:
        for each in value:
            yield (path, rule.item(each)), _without_defaults(rule.rest(each))
    elif rule and rule.default is not None:
        if value != rule.default:
            yield (path, ""), value
    elif value := _without_defaults(value):
        yield (path, ""), value


def _without_defaults(value: Any) -> Any:
    if isinstance(value, list):
        return [_without_defaults(each) for each in value]
    if isinstance(value, float):
        return round(value, 6)  # the Swarm stores 32 bits
    if not isinstance(value, Mapping):
        return value
    kept = {}
    for key, inner in value.items():
        if key in _KEYS_NOT_COMPARED or not inner or inner == _ITEM_DEFAULTS.get(key):
            continue
        if key == "Aliases":
            kept[key] = sorted(set(inner))
        elif plain := inner if key in _USERS_MAPPINGS else _without_defaults(inner):
            kept[key] = plain
    return kept
