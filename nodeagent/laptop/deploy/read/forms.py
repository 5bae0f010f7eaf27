"""The keys of the Compose specification, each with the function that gives its canonical form.

Defaults are not filled in here, because they would override an earlier file's values.
https://github.com/compose-spec/compose-spec/blob/main/spec.md
"""

from __future__ import annotations

import difflib
import posixpath
import re
from collections.abc import Callable, Mapping

from nodeagent.laptop.deploy.read import short_syntax, values
from nodeagent.laptop.deploy.read.nodes import RESET, Node
from nodeagent.laptop.deploy.read.values import (
    FormError,
    boolean,
    count,
    duration,
    integer,
    path,
    setting,
    size,
    text,
)

Form = Callable[[Node], Node]

REPLACED_KEYS = ("command", "entrypoint", "test")  # a later file replaces the list, even with null
_HOME_OR_PWD = re.compile(r"(?=\$\{?(PWD|HOME)\b)(\$\{[^}]*\}|[^:])*")


def convert(form: Form, node: Node) -> Node:
    """Return a node in its canonical form, or else with a problem."""
    if node.is_left_out:
        return node
    try:
        return form(node)
    except FormError as error:
        return _refuse(node, error)


def _refuse(node: Node, error: FormError) -> Node:
    return node.refused(f"`{node.key}` must be {error.expected}", f"such as {error.example}")


# -- Mappings and lists


def _record(fields: Mapping[str, Form], *, keeps: str = "", unknown: Form | None = None) -> Form:
    """Return the form of a mapping with known keys.

    Compose prints the keys in `keeps` even if they are 0, false or empty.
    """
    optional_keys = frozenset(fields) - set(keeps.split())

    def read(node: Node) -> Node:
        if not isinstance(node.value, dict | None):
            raise FormError("a mapping", f"{{{next(iter(fields))}: …}}")
        entries = {}
        for key, inner in (node.value or {}).items():
            if key.startswith("x-"):
                continue
            if key not in fields:
                entries[key] = convert(unknown, inner) if unknown else inner
            elif inner.value is not None or inner.is_left_out:
                entries[key] = convert(fields[key], inner)
            elif inner.tag or key in REPLACED_KEYS:
                entries[key] = inner._replace(tag=RESET)
        return node._replace(value=entries, optional_keys=optional_keys)

    return read


def _closed_record(fields: Mapping[str, Form]) -> Form:
    """Return the form of a mapping that the later stages do not see, and so cannot check."""

    def unknown(node: Node) -> Node:
        nearest = difflib.get_close_matches(node.key[:100], fields, 1, 0)[0]
        return node.refused(f"`{node.key}` is an unknown key", f"did you mean `{nearest}`?")

    return _record(fields, unknown=unknown)


def _named(form: Form) -> Form:
    """Return the form of a mapping whose keys the user chooses."""

    def read(node: Node) -> Node:
        if not isinstance(node.value, dict):
            raise FormError("a mapping", "{NAME: …}")
        return node.with_value({key: convert(form, inner) for key, inner in node.value.items()})

    return read


def _list(form: Form, split: Callable[[Node], list[Node]] | None = None) -> Form:
    """Return the form of a list. `split` makes several items of one that is not a mapping."""

    def read(node: Node) -> Node:
        if not isinstance(node.value, list):
            raise FormError("a list", "[FIRST, SECOND]")
        items = []
        for item in node.value:
            if split is None or item.is_left_out or isinstance(item.value, dict):
                items.append(item)
                continue
            try:
                items += split(item)
            except FormError as error:
                items.append(_refuse(item, error))
        return node._replace(value=[convert(form, item) for item in items], is_known=True)

    return read


def _one_or_list(form: Form) -> Form:
    def read(node: Node) -> Node:
        return _list(form)(node if isinstance(node.value, list) else node.with_tree([node]))

    return read


def _short(rewrite: Form, form: Form) -> Form:
    """Return the form of a mapping that can also be one text, which `rewrite` expands."""

    def read(node: Node) -> Node:
        return convert(form, node if isinstance(node.value, dict) else rewrite(node))

    return read


def _text_as(key: str, form: Form) -> Form:
    return _short(lambda node: node.with_tree({key: text(node)}), form)


def _assignments(form: Form) -> Form:
    """Return the form of a mapping that can also be written as a list of `NAME=value`."""

    def read(node: Node) -> Node:
        if not isinstance(node.value, list):
            return _named(form)(node)
        entries = {}
        for item in _list(text)(node).value:
            name, equals, value = item.text.partition("=")
            entries[name] = item.with_value(value if equals and not item.is_left_out else None)
        return _named(form)(node.with_value(entries))

    return read


def _names(form: Form, default: object = None) -> Form:
    """Return the form of a mapping that can also be written as a list of its keys."""

    def read(node: Node) -> Node:
        if isinstance(node.value, list):
            items = _list(text)(node).value
            node = node.with_value({item.text: item.with_tree(default) for item in items})
        return _named(form)(node)

    return read


def _or_null(form: Form) -> Form:
    return lambda node: node if node.value is None else form(node)


def _rounded_down(form: Form) -> Form:
    """Return the form of a whole number for which Docker's client also accepts a fraction."""
    return lambda node: form(
        node.with_value(node.value // 1) if type(node.value) is float else node
    )


def _each(keys: str, form: Form) -> dict[str, Form]:
    return dict.fromkeys(keys.split(), form)


# -- Keys with rules of their own


def _command(node: Node) -> Node:
    return _TEXTS(node) if isinstance(node.value, list) else values.split_command(node)


def _health_test(node: Node) -> Node:
    return (
        _TEXTS(node) if isinstance(node.value, list) else node.with_tree(["CMD-SHELL", text(node)])
    )


def _dns(node: Node) -> Node:
    node = _TEXT_OR_TEXTS(node)
    return node.with_value([item for item in node.value if item.value != ""])


def _extra_hosts(node: Node) -> Node:
    if isinstance(node.value, dict):
        items = []
        for host, addresses in _named(_one_or_list(setting))(node).value.items():
            listed = addresses.value or [addresses]
            items += [
                each.with_value(f"{host}={each.value}") for each in listed if each.value != []
            ]
        node = node.with_value(items)
    return _list(text, short_syntax.hosts)(node)


def _ulimit(node: Node) -> Node:
    if isinstance(node.value, dict):
        return _record(_each("soft hard", integer))(node)
    node = integer(node)
    return node if node.value else node.with_value({})


def _device_count(node: Node) -> Node:
    return node.with_value(-1) if node.text.lower() == "all" else integer(node)


def _gpus(node: Node) -> Node:
    return _list(_DEVICE_REQUEST)(node.with_tree([{}]) if node.value == "all" else node)


def _mount(node: Node) -> Node:
    """Convert a mount. The `written` of a bind mount's source is empty unless the path is local."""
    node = _MOUNT(node)
    entries = dict(node.value)
    for key in ("type", "target"):
        if key not in entries:
            return node.refused(f"a mount has no `{key}`", "write its type, source and target")
    if target := node.get("target"):
        entries["target"] = entries["target"].with_value(
            posixpath.normpath(re.sub("^/+", "/", target))
        )
    source = node.child("source")
    if source and source.value and node.get("type") == "bind":
        from_variable = _HOME_OR_PWD.match(source.written)
        is_local = not source.value.startswith(("/", "\\\\")) or values.has_local_directory(source)
        written = from_variable[0] if from_variable else source.value * is_local
        is_drive = re.match("[A-Za-z]:", source.value)
        entries["source"] = (source if is_drive else path(source))._replace(written=written)
    return node.with_value(entries)


def _required(key: str, form: Form) -> Form:
    def read(node: Node) -> Node:
        result = form(node)
        if result.is_left_out or key in result.value:
            return result
        return node.refused(f"`{node.key}` has no `{key}`", f"add `{key}: …`")

    return read


def _resource(fields: Mapping[str, Form], keeps: str = "") -> Form:
    """Return the form of the top-level networks, volumes, configs or secrets."""
    common = {"name": text, "external": boolean, "labels": _SETTINGS, "driver": text}
    record = _record({**common, "driver_opts": _named(setting), **fields}, keeps=keeps)

    def read(node: Node) -> Node:
        external = node.child("external")
        if external and isinstance(external.value, dict):  # the older `external: {name: NAME}`
            named = {"name": external.value["name"]} if "name" in external.value else {}
            node = node.with_value(node.value | named | {"external": external.with_tree(True)})
        content = node.child("content")
        if content and content.value is None:  # an empty `content:` is an empty file
            node = node.with_value(node.value | {"content": content.with_value(content.text)})
        return record(node)

    return _named(read)


# -- The tables

_TEXTS = _list(text)
_TEXT_OR_TEXTS = _one_or_list(text)
_SETTINGS = _assignments(setting)
_VARIABLES = _assignments(_or_null(setting))

_PORT = _record(
    {
        "target": count,
        "published": setting,
        **_each("host_ip protocol mode name app_protocol", text),
    }
)
_MOUNT = _record(
    {
        **_each("type source target consistency", text),
        "read_only": boolean,
        "bind": _record(
            {**_each("propagation selinux recursive", text), "create_host_path": boolean},
            keeps="create_host_path",
        ),
        "volume": _record({"nocopy": boolean, "subpath": text, "labels": _SETTINGS}),
        "tmpfs": _record({"size": size, "mode": count}),
        "image": _record({"subpath": text}),
    }
)
_FILE_REFERENCE = _record(
    {**_each("source target uid gid", text), "mode": _rounded_down(values.file_mode)}
)
_FILE_REFERENCES = _list(_required("source", _text_as("source", _FILE_REFERENCE)))
_ATTACHMENT = _record(
    {
        **_each("aliases link_local_ips", _TEXTS),
        **_each("ipv4_address ipv6_address mac_address interface_name", text),
        **_each("priority gw_priority", integer),
        "driver_opts": _named(setting),
    }
)
_DEPENDENCY = _record({"condition": text, **_each("required restart", boolean)}, keeps="required")
_HEALTHCHECK = _record(
    {
        "test": _health_test,
        **_each("interval timeout start_period start_interval", duration),
        "retries": _rounded_down(count),
        "disable": boolean,
    },
    keeps="interval timeout start_period start_interval retries",
)
_HOOK = _record(
    {
        "command": _command,
        **_each("image user working_dir", text),
        **_each("privileged per_replica", boolean),
        "environment": _VARIABLES,
    },
    keeps="command",
)
_DEVICE_REQUEST = _record(
    {
        "driver": text,
        "count": _device_count,
        **_each("capabilities device_ids", _TEXTS),
        "options": _SETTINGS,
    }
)
_RESOURCES = _record(
    {
        "cpus": values.cpus,
        "memory": size,
        "pids": integer,
        "devices": _list(_DEVICE_REQUEST),
        "generic_resources": _list(
            _record(
                {"discrete_resource_spec": _record({"kind": text, "value": _rounded_down(integer)})}
            )
        ),
    }
)
_UPDATE = _record(
    {
        "parallelism": count,
        **_each("delay monitor", duration),
        **_each("failure_action order", text),
        "max_failure_ratio": values.number,
    },
    keeps="parallelism",
)
_DEPLOY = _record(
    {
        "replicas": count,
        **_each("mode endpoint_mode", text),
        "labels": _SETTINGS,
        **_each("update_config rollback_config", _UPDATE),
        "resources": _record(_each("limits reservations", _RESOURCES)),
        "restart_policy": _record(
            {"condition": text, "max_attempts": count, **_each("delay window", duration)},
            keeps="max_attempts delay window",
        ),
        "placement": _record(
            {
                "constraints": _TEXTS,
                "preferences": _list(_record({"spread": text})),
                "max_replicas_per_node": count,
            }
        ),
    },
    keeps="replicas",
)
_BUILD = _record(
    {
        "context": values.build_context,
        **_each("dockerfile dockerfile_inline isolation network target provenance sbom", text),
        **_each("cache_from cache_to entitlements no_cache_filter platforms tags", _TEXT_OR_TEXTS),
        **_each("no_cache privileged pull", boolean),
        "additional_contexts": _assignments(values.build_context),
        "args": _VARIABLES,
        "extra_hosts": _extra_hosts,
        "labels": _SETTINGS,
        "secrets": _FILE_REFERENCES,
        "shm_size": size,
        "ssh": _assignments(_or_null(path)),
        "ulimits": _named(_ulimit),
    }
)
_WATCH = _record(
    {
        "path": path,
        **_each("action target", text),
        **_each("include ignore", _TEXT_OR_TEXTS),
        "exec": _HOOK,
        "initial_sync": boolean,
    }
)
_BLKIO = _record(
    {
        "weight": count,
        "weight_device": _list(_record({"path": text, "weight": count})),
        **_each(
            "device_read_bps device_read_iops device_write_bps device_write_iops",
            _list(_record({"path": text, "rate": size})),
        ),
    }
)
_ENV_FILE = _closed_record({"path": text, "required": boolean, "format": text})
_EXTENDS = _closed_record(_each("service file", text))
_INCLUDE = _closed_record({**_each("path env_file", _TEXT_OR_TEXTS), "project_directory": text})

_SERVICE = _record(
    {
        **_each("image cgroup cgroup_parent cgroupns_mode container_name cpuset domainname", text),
        **_each("hostname ipc isolation mac_address network_mode pid platform pull_policy", text),
        **_each("pull_refresh_after restart runtime stop_signal user userns_mode uts", text),
        **_each("volume_driver working_dir", text),
        **_each("cap_add cap_drop device_cgroup_rules dns_opt expose external_links", _TEXTS),
        **_each("group_add links profiles security_opt volumes_from", _TEXTS),
        **_each("dns_search label_file tmpfs", _TEXT_OR_TEXTS),
        **_each("attach init oom_kill_disable privileged read_only stdin_open tty", boolean),
        **_each("cpu_count cpu_period cpu_quota cpu_rt_period cpu_rt_runtime cpu_shares", integer),
        **_each("oom_score_adj pids_limit", integer),
        **_each("mem_limit mem_reservation mem_swappiness memswap_limit", size),
        **_each("annotations labels sysctls", _SETTINGS),
        **_each("command entrypoint", _command),
        **_each("configs secrets", _FILE_REFERENCES),
        **_each("post_start pre_start pre_stop", _list(_HOOK)),
        "blkio_config": _BLKIO,
        "build": _text_as("context", _BUILD),
        "cpu_percent": values.number,
        "cpus": values.cpus,
        "credential_spec": _record(_each("config file registry", text)),
        "depends_on": _names(_DEPENDENCY, {"condition": "service_started", "required": True}),
        "deploy": _DEPLOY,
        "develop": _record({"watch": _list(_WATCH)}),
        "devices": _list(
            _short(short_syntax.device, _record(_each("source target permissions", text)))
        ),
        "dns": _dns,
        "env_file": _one_or_list(_required("path", _text_as("path", _ENV_FILE))),
        "environment": _VARIABLES,
        "extends": _required("service", _text_as("service", _EXTENDS)),
        "extra_hosts": _extra_hosts,
        "gpus": _gpus,
        "healthcheck": _HEALTHCHECK,
        "logging": _record({"driver": text, "options": _named(setting)}),
        "models": _names(_or_null(_record(_each("endpoint_var model_var", text)))),
        "networks": _names(_or_null(_ATTACHMENT)),
        "ports": _list(_required("target", _PORT), short_syntax.ports),
        "provider": _record({"type": text, "options": _named(_one_or_list(setting))}),
        "scale": count,
        "shm_size": size,
        "stop_grace_period": duration,
        "storage_opt": _named(setting),
        "ulimits": _named(_ulimit),
        "use_api_socket": boolean,
        "volumes": _list(_short(short_syntax.mount, _mount)),
    },
    keeps="attach command entrypoint init scale stop_grace_period",
)
_POOL = _record({**_each("subnet gateway ip_range", text), "aux_addresses": _named(setting)})
_NETWORK = {
    **_each("attachable enable_ipv4 enable_ipv6 internal", boolean),
    "ipam": _record({"driver": text, "config": _list(_POOL), "options": _named(setting)}),
}
_CONTENT = {
    "file": path,
    **_each("content environment template_driver", text),
}
_MODEL = _record({**_each("model name", text), "context_size": count, "runtime_flags": _TEXTS})

FILE = _record(
    {
        "services": _named(_SERVICE),
        "networks": _resource(_NETWORK, keeps="enable_ipv4 enable_ipv6"),
        "volumes": _resource({}),
        **_each("configs secrets", _resource(_CONTENT)),
        "models": _named(_MODEL),
        "include": _list(_required("path", _text_as("path", _INCLUDE))),
        **_each("name version", text),
    }
)
