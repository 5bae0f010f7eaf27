"""What `deploy` does with each key of the Compose specification.

`make reference` generates docs/compose.md from this table.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.deploy.translate.entries import Entry
from nodeagent.spec.value_types import did_you_mean


class Outcome(enum.Enum):
    TRANSLATED = "translated"
    IGNORED = "ignored"  # it cannot matter
    REFUSED = "refused"


@frozen_dataclass
class Rule:
    """The outcome of a key. Only the keys below a translated key have rules of their own."""

    outcome: Outcome
    text: str = ""  # how it is translated, or why it is not
    fix: str = ""
    default: object = None  # a value that asks for what a Swarm does anyway
    #: `--print-fixes` may remove the key: it isolates nothing, and a service works without it.
    is_optional: bool = False


def _translated(text: str = "") -> Rule:
    return Rule(Outcome.TRANSLATED, text)


def _ignored(reason: str) -> Rule:
    return Rule(Outcome.IGNORED, reason)


def _refused(reason: str, fix: str = "remove it", default: object = None) -> Rule:
    return Rule(Outcome.REFUSED, reason, fix, default)


def _optional(reason: str, fix: str = "remove it") -> Rule:
    return Rule(Outcome.REFUSED, reason, fix, is_optional=True)


def _each(keys: str, rule: Rule | None = None) -> dict[str, Rule]:
    return dict.fromkeys(keys.split(), rule or _translated())


_NO_GPUS = _refused(
    "a Swarm cannot reserve devices",
    "remove it; for a GPU, use deploy.resources.reservations.generic_resources",
)
_NO_MODELS = _refused("a Swarm has no model runner", "run the model as a service")
_NO_NAMESPACE = "a task cannot share or choose this namespace"
_OUTSIDE = "if the service needs it, run that service with Compose on a node; otherwise remove it"
_NO_ADDRESS = "a Swarm chooses the addresses of its tasks"
_NO_DEVICES = _refused("a Swarm cannot give devices to a task", _OUTSIDE)
_UPDATE = _each("parallelism delay failure_action monitor max_failure_ratio order")
_FILE_REFERENCE = _each("source target uid gid mode")
_FILE = {
    **_each("file environment external labels template_driver"),
    "name": _translated("with a name of its own, its content cannot be changed"),
}

_SERVICE = {
    **_each("cap_add cap_drop command configs deploy dns dns_opt dns_search env_file extends"),
    **_each("extra_hosts group_add hostname image init label_file labels logging"),
    **_each("networks ports profiles read_only secrets stdin_open"),
    **_each("stop_grace_period stop_signal sysctls tty ulimits user volumes working_dir"),
    "container_name": _translated("as an alias on the service's networks"),
    "cpus": _translated("as `deploy.resources.limits.cpus`"),
    "depends_on": _translated("it orders the deployment, but not later restarts"),
    "entrypoint": _translated("an empty one needs a `command`"),
    "environment": _translated(
        "Swarm fills in templates such as `{{.Node.Hostname}}`; other text in `{{ }}` is kept"
    ),
    "external_links": _translated("an alias is refused; the container needs a shared network"),
    "healthcheck": _translated("see [health checks](#health-checks)"),
    "ipc": _translated("only `private` and `shareable`; a task cannot share this namespace"),
    "oom_score_adj": _translated("it needs Docker 27"),
    "isolation": _translated("only `default`, because the nodes run Linux"),
    "links": _translated("as aliases of the linked service, and as `depends_on`"),
    "mem_limit": _translated("as `deploy.resources.limits.memory`"),
    "mem_reservation": _translated(
        "as `deploy.resources.reservations.memory`, so a node must have that much unreserved"
    ),
    "network_mode": _translated(
        "`host` is the node's network, where `ports` are not needed; `bridge` is the node's "
        "default bridge, outside the stack's networks; `none`, `service:` and `container:` are "
        "refused"
    ),
    "build": _translated("your Docker builds it, unless `image` is in a registry"),
    "platform": _translated("`linux/amd64` and `linux/arm64`, as a placement constraint"),
    "pids_limit": _translated("as `deploy.resources.limits.pids`"),
    "pull_policy": _translated(
        "`missing`, `if_not_present` and `never` keep the running digest while the tag is the "
        "same; `build` builds the image; the other values follow the tag, even if the image "
        "declares a volume"
    ),
    "restart": _translated("as `deploy.restart_policy`, unless that is set"),
    "scale": _translated("as `deploy.replicas`"),
    "security_opt": _translated(
        "`no-new-privileges`, `label`, `seccomp` and `apparmor=unconfined`; an AppArmor profile "
        "and any other option are refused. All but `label` need Docker 25"
    ),
    "shm_size": _translated("as a tmpfs at `/dev/shm`"),
    "tmpfs": _translated(
        "with `size`, `mode`, `ro` and `exec`, which needs Docker 27; `uid` and `gid` are refused"
    ),
    "attach": _ignored("it only selects the logs that Compose prints"),
    "develop": _ignored("only `docker compose watch` uses it"),
    "expose": _ignored("services on one network reach all of each other's ports"),
    "pull_refresh_after": _ignored("tags are resolved only when you deploy"),
    "annotations": _optional("a Swarm cannot pass annotations to the runtime", "use labels"),
    "blkio_config": _optional("a Swarm cannot limit the use of disks"),
    **_each("cgroup cgroupns_mode", _refused(_NO_NAMESPACE, _OUTSIDE, default="private")),
    "cgroup_parent": _refused(
        "a Swarm chooses the cgroups of its tasks", "remove it, and set limits in deploy.resources"
    ),
    **_each(
        "cpu_count cpu_percent cpu_period cpu_quota cpu_rt_period cpu_rt_runtime cpu_shares cpuset",
        _optional("a Swarm can only limit or reserve a number of CPUs", "use cpus"),
    ),
    "credential_spec": _optional("it is for Windows, and the nodes run Linux"),
    **_each("devices device_cgroup_rules", _NO_DEVICES),
    "domainname": _refused(
        "a task has only a host name", "remove it, and write the full name in hostname"
    ),
    "gpus": _NO_GPUS,
    "mac_address": _refused(_NO_ADDRESS, _OUTSIDE),
    **_each(
        "mem_swappiness memswap_limit oom_kill_disable",
        _optional("a Swarm can only limit or reserve memory", "remove it, and keep mem_limit"),
    ),
    "pid": _refused(_NO_NAMESPACE, _OUTSIDE),
    "privileged": _refused(
        "a Swarm has no privileged tasks",
        "remove it, and list what the service needs in cap_add; if it needs devices, run it with "
        "Compose on a node",
    ),
    "userns_mode": _refused(
        _NO_NAMESPACE, "remove it; it matters only if the nodes' Engines have userns-remap"
    ),
    "volumes_from": _refused(
        "a task cannot take over a container's volumes, which include those of its image",
        "remove it, and mount the same named volumes in both services",
    ),
    "models": _NO_MODELS,
    **_each(
        "post_start pre_start pre_stop",
        _refused("a Swarm has no hooks", "run the command in the entrypoint, or as a job"),
    ),
    "provider": _refused("a Swarm runs only containers", "write an image instead"),
    "runtime": _refused("tasks use their node's default runtime", _OUTSIDE, default="runc"),
    "storage_opt": _optional("a Swarm cannot pass options to the storage driver"),
    "use_api_socket": _refused(
        "a Swarm cannot pass on your Docker login", "mount /var/run/docker.sock instead"
    ),
    "volume_driver": _refused("it is obsolete", "write driver in the top-level volume instead"),
    "uts": _refused(_NO_NAMESPACE, 'write `hostname: "{{.Node.Hostname}}"` instead'),
}

#: The rules for the keys of each mapping. `*` stands for any name, and for any item of a list.
KEYS: Mapping[str, Mapping[str, Rule]] = {
    "": {
        **_each("name include services networks volumes configs secrets"),
        "version": _ignored("it is obsolete"),
        "models": _NO_MODELS,
    },
    "include.*": _each("path env_file project_directory"),
    "services.*": _SERVICE,
    "services.*.configs.*": _FILE_REFERENCE,
    "services.*.depends_on.*": {
        "condition": _translated("`service_completed_successfully` makes the other service a job"),
        "required": _translated(),
        "restart": _ignored("a Swarm replaces tasks at any time, so a client has to reconnect"),
    },
    "services.*.deploy": {
        **_each("mode replicas endpoint_mode labels placement resources restart_policy"),
        **_each("update_config rollback_config"),
    },
    "services.*.deploy.placement": _each("constraints preferences max_replicas_per_node"),
    "services.*.deploy.placement.preferences.*": _each("spread"),
    "services.*.deploy.resources": _each("limits reservations"),
    "services.*.deploy.resources.limits": _each("cpus memory pids"),
    "services.*.deploy.resources.reservations": {
        **_each("cpus memory generic_resources"),
        "devices": _NO_GPUS,
    },
    "services.*.deploy.resources.reservations.generic_resources.*": _each("discrete_resource_spec"),
    "services.*.deploy.resources.reservations.generic_resources.*.discrete_resource_spec": _each(
        "kind value"
    ),
    "services.*.deploy.restart_policy": _each("condition delay max_attempts window"),
    "services.*.deploy.rollback_config": _UPDATE,
    "services.*.deploy.update_config": _UPDATE,
    "services.*.env_file.*": _each("path format required"),
    "services.*.extends": _each("service file"),
    "services.*.healthcheck": {
        **_each("test disable interval timeout retries start_period"),
        "start_interval": _translated("it needs Docker 25"),
    },
    "services.*.logging": _each("driver options"),
    "services.*.networks.*": {
        **_each("aliases driver_opts"),
        **_each(
            "ipv4_address ipv6_address",
            _refused(_NO_ADDRESS, "remove it, and let other services use this service's name"),
        ),
        **_each("link_local_ips mac_address", _refused(_NO_ADDRESS)),
        "interface_name": _optional("a Swarm names the interfaces of its tasks"),
        **_each("priority gw_priority", _ignored("an overlay network is never the default route")),
    },
    "services.*.ports.*": {
        **_each("target protocol mode name"),
        "published": _translated("see [ports](#ports)"),
        "host_ip": _translated(
            "only `0.0.0.0`, `::` and [127.0.0.1](network.md#published-ports); a Swarm cannot bind "
            "a port to an address"
        ),
        "app_protocol": _ignored("it only describes the port"),
    },
    "services.*.secrets.*": _FILE_REFERENCE,
    "services.*.ulimits.*": _each("soft hard"),
    "services.*.volumes.*": {
        **_each("target read_only bind volume tmpfs"),
        "type": _translated("`volume`, `bind`, `tmpfs` and `cluster`; the others are refused"),
        "source": _translated("see [directories](#directories-of-the-project)"),
        "consistency": _ignored("it is for macOS"),
        "image": _refused("a Swarm cannot mount an image", "copy the files into the image"),
    },
    "services.*.volumes.*.bind": {
        "propagation": _translated(),
        "recursive": _translated(
            "`enabled`, and with Docker 25 `disabled`; the others are refused"
        ),
        "create_host_path": _translated("with `false`, a path that no node has is refused"),
        "selinux": _ignored("the nodes' Engines do not use SELinux labels by default"),
    },
    "services.*.volumes.*.tmpfs": _each("size mode"),
    "services.*.volumes.*.volume": {
        **_each("nocopy labels"),
        "subpath": _translated("it needs Docker 26.1"),
    },
    "networks.*": {
        **_each("name external ipam attachable labels"),
        "internal": _translated("a service that has only internal networks cannot publish ports"),
        "driver_opts": _translated("a bridge's options are refused, unless they are the defaults"),
        "driver": _translated(
            "`bridge` becomes `overlay`; `host`, `none`, `macvlan` and `ipvlan` are refused"
        ),
        "enable_ipv4": _refused("overlay networks always have IPv4", default=True),
        "enable_ipv6": _optional("a Swarm gives its tasks only IPv4 addresses"),
    },
    "networks.*.external": _each("name"),
    "networks.*.ipam": _each("driver config options"),
    "networks.*.ipam.config.*": {
        **_each("subnet ip_range gateway"),
        "aux_addresses": _refused("a Swarm cannot reserve addresses", "use ip_range"),
    },
    "volumes.*": _each("name external driver driver_opts labels"),
    "volumes.*.external": _each("name"),
    "configs.*": {**_FILE, "content": _translated()},
    "configs.*.external": _each("name"),
    "secrets.*": {**_FILE, **_each("driver driver_opts"), "content": _translated()},
    "secrets.*.external": _each("name"),
}


def check_keys(entry: Entry, pattern: str = "") -> None:
    """Report each key in an entry that is unknown or is not translated."""
    if f"{pattern}.*" in KEYS:
        for item in entry:
            check_keys(item, f"{pattern}.*")
    if pattern not in KEYS or not isinstance(entry.value, dict):
        return
    for child in entry:
        rule = KEYS[pattern].get(child.key)
        if rule is None:
            _report_unknown(child, pattern)
        elif rule.outcome is Outcome.TRANSLATED:
            check_keys(child, f"{pattern}.{child.key}".lstrip("."))
        elif _has_effect(child, rule):
            _report(child, rule)


def _has_effect(entry: Entry, rule: Rule) -> bool:
    if rule.default is True:
        return entry.value is False
    if entry.key == "mem_swappiness":  # zero turns swapping off
        return entry.is_set
    return bool(entry.value) and entry.value != rule.default


def _report(entry: Entry, rule: Rule) -> None:
    if rule.outcome is Outcome.REFUSED:
        is_in_list = any(isinstance(key, int) for key in entry.keys)  # `!reset` cannot reach it
        message = f"{entry.label} cannot be deployed: {rule.text}"
        entry.refuse(message, rule.fix, is_fixable=rule.is_optional and not is_in_list)
    elif entry.is_written and entry.key != "version":
        is_nested = len(entry.keys) > 3
        entry.findings.ignored_keys.add(f"{entry.keys[2]}.{entry.key}" if is_nested else entry.key)


def _report_unknown(entry: Entry, pattern: str) -> None:
    hint = did_you_mean(entry.key, KEYS[pattern])
    if entry.key in _SERVICE and pattern != "services.*":
        hint = "it is a key of a service: check its indentation"
    elif entry.key in KEYS["services.*.deploy"] and pattern == "services.*":
        hint = "write it under deploy"
    entry.refuse(
        f"{entry.label} is not a known key", hint or "remove it, or begin its name with x-"
    )
