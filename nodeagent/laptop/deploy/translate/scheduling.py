"""Translates `deploy`, and the keys of a service that mean the same as one of its keys."""

from __future__ import annotations

import re
from decimal import Decimal

from nodeagent.laptop.deploy.translate.entries import MAX_NUMBER, Entry, fields
from nodeagent.machine.model import JsonObject

MAX_REPLICAS = 10_000  # the managers keep every task in memory, even if no node can run it
MODES = ("replicated", "global", "replicated-job", "global-job")
#: Compose also accepts the values of `restart` as a condition.
_CONDITIONS = {"any": "any", "on-failure": "on-failure", "none": "none"}
_CONDITIONS |= {"always": "any", "unless-stopped": "any", "no": "none"}
#: The values of `platform`, each with the architecture that such a node reports (`uname -m`).
_ARCHITECTURES = dict.fromkeys(("amd64", "x86_64", "x86-64", "amd64/v1"), "x86_64")
_ARCHITECTURES |= dict.fromkeys(("arm64", "aarch64", "arm64/v8"), "aarch64")
# swarmkit, manager/controlapi/service.go and manager/constraint/constraint.go
MIN_MEMORY_BYTES = 4 << 20
MIN_NANO_CPUS = 10**6
_CONSTRAINT = re.compile(
    r"\s*[a-z_][\w.-]+\s*[=!]=(?=\s*\S)[\w\s:.*()?+\[\]\\^$|/-]+", re.ASCII | re.IGNORECASE
)


def is_job(service: Entry) -> bool:
    return service["deploy"]["mode"].choice(MODES) in ("replicated-job", "global-job")


def has_several_tasks(service: Entry) -> bool:
    replicas = service["deploy"]["replicas"].value or service["scale"].value or 1
    return int(replicas) > 1 or str(service["deploy"]["mode"].value).lower() == "global"


def mode(service: Entry, *, is_implied_job: bool) -> JsonObject:
    name = service["deploy"]["mode"].choice(MODES) or "replicated"
    replicas = _either(service["deploy"]["replicas"], service["scale"])
    runs_once = is_implied_job or is_job(service)
    if name.startswith("global"):
        if replicas.is_set:
            message = f"{replicas.label} cannot be combined with `mode: {name}`"
            replicas.refuse(message, "remove one of them")
        return {"GlobalJob" if runs_once else "Global": {}}
    count = replicas.number(most=MAX_REPLICAS) if replicas.is_set else 1
    if runs_once:
        return {"ReplicatedJob": {"MaxConcurrent": count, "TotalCompletions": count}}
    return {"Replicated": {"Replicas": count}}


def update_config(config: Entry) -> JsonObject | None:
    """Translate `update_config` or `rollback_config`."""
    if not config.is_set:
        return None
    ratio = config["max_failure_ratio"]
    if ratio and not 0 <= ratio.value <= 1:
        ratio.refuse(f"{ratio.label} must be between 0 and 1")
    return fields(
        Parallelism=config["parallelism"].number() if config["parallelism"].is_set else 1,
        Delay=config["delay"].nanoseconds() or None,
        FailureAction=config["failure_action"].choice(("pause", "continue", "rollback")),
        Monitor=config["monitor"].nanoseconds() or None,
        MaxFailureRatio=ratio.value or 0,
        Order=config["order"].choice(("stop-first", "start-first")),
    )


def restart_policy(service: Entry, *, is_implied_job: bool) -> JsonObject | None:
    policy = service["deploy"]["restart_policy"]
    if policy.is_set:
        condition = policy["condition"].choice(_CONDITIONS)
        spec: JsonObject | None = fields(
            Condition=_CONDITIONS.get(condition or ""),
            Delay=policy["delay"].nanoseconds(),
            MaxAttempts=policy["max_attempts"].number(),
            Window=policy["window"].nanoseconds(),
        )
    else:
        spec = _restart(service["restart"])
    if is_implied_job and (spec or {}).get("Condition") != "on-failure":
        return {"Condition": "none"}
    return spec


def resources(service: Entry) -> JsonObject:
    limits = service["deploy"]["resources"]["limits"]
    reservations = service["deploy"]["resources"]["reservations"]
    limited = fields(
        NanoCPUs=_nano_cpus(_either(limits["cpus"], service["cpus"])),
        MemoryBytes=_memory(_either(limits["memory"], service["mem_limit"])),
        Pids=_either(limits["pids"], service["pids_limit"]).number(-MAX_NUMBER) or None,
    )
    reserved = fields(
        NanoCPUs=_nano_cpus(reservations["cpus"]),
        MemoryBytes=_memory(_either(reservations["memory"], service["mem_reservation"])),
        GenericResources=[_generic_resource(each) for each in reservations["generic_resources"]],
    )
    return fields(
        Limits=limited if limited or limits.is_set else None,
        Reservations=reserved if reserved or reservations.is_set else None,
    )


def placement(service: Entry) -> JsonObject:
    entry = service["deploy"]["placement"]
    for constraint in entry["constraints"]:
        if not _CONSTRAINT.fullmatch(constraint.value):
            hint = "write KEY == VALUE or KEY != VALUE, such as node.role == worker"
            constraint.refuse("a Swarm does not accept this constraint", hint)
    spreads = [each["spread"].value or "" for each in entry["preferences"]]
    return fields(
        Constraints=[
            *(entry["constraints"].value or ()),
            *_platform_constraints(service["platform"]),
        ],
        Preferences=[{"Spread": {"SpreadDescriptor": spread}} for spread in spreads],
        MaxReplicas=entry["max_replicas_per_node"].number() or None,
    )


def _platform_constraints(platform: Entry) -> list[str]:
    """A node always pulls an image for its own architecture, so the platform selects the nodes."""
    if not platform or platform.value == "linux":
        return []
    architecture = _ARCHITECTURES.get(platform.value.lower().removeprefix("linux/"))
    if architecture is None:
        message = "platform must be linux/amd64 or linux/arm64: a node runs only its own platform"
        platform.refuse(message, "remove it, and use an image for the nodes' platform")
        return []
    return [f"node.platform.arch == {architecture}"]


def _either(entry: Entry, synonym: Entry) -> Entry:
    """Return whichever is set of two keys with the same meaning."""
    if entry.is_set and synonym.is_set and entry.value != synonym.value:
        synonym.refuse(f"{synonym.label} differs from {entry.label}", "remove one of them")
    return entry if entry.is_set else synonym


def _restart(restart: Entry) -> JsonObject | None:
    if not restart or restart.value in ("always", "unless-stopped"):
        return None  # a Swarm's default; setting it would restart the tasks of a running service
    if restart.value == "no":
        return {"Condition": "none"}
    if found := re.fullmatch(r"on-failure(?::([0-9]{1,9}))?", restart.value):
        return fields(Condition="on-failure", MaxAttempts=int(found[1] or 0) or None)
    hint = 'write "no", always, unless-stopped or on-failure'
    restart.refuse("restart has an unknown value", hint)
    return None


def _nano_cpus(cpus: Entry) -> int | None:
    if not cpus:
        return None
    if not MIN_NANO_CPUS <= cpus.value * 10**9 <= MAX_NUMBER:
        cpus.refuse(f"{cpus.label} must be a number of CPUs, and at least 0.001")
        return None
    return int(Decimal(str(cpus.value)) * 10**9)


def _memory(memory: Entry) -> int | None:
    size = memory.number(least=-1)
    if not size or size == -1:  # unlimited
        return None
    if size < MIN_MEMORY_BYTES:
        memory.refuse(f"{memory.label} must be at least 4 MiB", "add a unit, as in 512m")
    return size


def _generic_resource(entry: Entry) -> JsonObject:
    spec = entry["discrete_resource_spec"]
    return {"DiscreteResourceSpec": fields(Kind=spec["kind"].value, Value=spec["value"].number())}
