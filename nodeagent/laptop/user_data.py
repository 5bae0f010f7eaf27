"""Generates user-data: a `#cloud-config` document that turns a new machine into a node.

cloud-init writes its files to `paths.USER_DATA_FILES`, and runs SCRIPT at every boot until that
succeeds. SCRIPT runs data/cloud-init/bootstrap.py, which fetches the program as specified in
bootstrap.json, and installs it with the node's spec and secrets. `nodeagent bootstrap` copies the
same files over SSH.

All machines of one role have the same user-data. It can be merged with the user's own user-data, so
that cloud-init applies both.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import io
import itertools
import json
import posixpath
import re
import tarfile
from collections.abc import Iterable, Iterator, Sequence
from importlib import resources
from pathlib import Path, PurePosixPath
from typing import Any

import yaml

from nodeagent.core import file_limits, json_text, paths, port_numbers
from nodeagent.core.errors import Problem, Secret, SpecError, UsageError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine import input_file
from nodeagent.machine.protocols import Pki
from nodeagent.shared.engine_packages import DEFAULT_SOURCE, PACKAGE_BY_SOURCE, Source, source_of
from nodeagent.spec import cluster_secrets, document, spec
from nodeagent.spec.cluster_secrets import ServerSecrets
from nodeagent.spec.keys import Agent, Cluster, Restore, server_names
from nodeagent.spec.spec import Role, Spec

# https://docs.digitalocean.com/reference/api: user_data "may not exceed 64 KiB".
MAX_BYTES = file_limits.USER_DATA.max_bytes
GENERATED_MARKER = "made by `nodeagent user-data`"  # by which later calls recognise their files
MARKER_WITHIN = 200  # characters from the beginning of such a file
HEADER = f"""\
#cloud-config
# {{role}} of cluster {{cluster}}, {GENERATED_MARKER}.
# What happens at boot is told in /var/log/cloud-init-output.log, then by `nodeagent status`.
"""
# This is not in runcmd, which cloud-init runs only in the first boot, whether or not it succeeds.
# The files that cloud-init has just written are not on the disk yet: without `sync`, a power cut
# would leave them empty.
SCRIPT = f"""\
#!/bin/sh
sync "$0" {paths.USER_DATA_FILES}/*
exec python3 {paths.USER_DATA_FILES}/bootstrap.py {paths.USER_DATA_FILES}/bootstrap.json
"""
# Inserted before the script's last line if the servers' ports are closed. It exits with the script.
KNOCK_SCRIPT = """\
python3 {stage}/firewall_knock.py $$ {port} {servers} >/dev/null 2>&1 <<END &
{key}
END
"""
# An Engine in the image would start before that script runs, and then restart for its options. This
# cancels its start in the first boot, unless it has options or containers, or a unit depends on it.
# The agent starts it, and so does any client of its socket.
DEFER_ENGINE_SCRIPT = f"""\
test -e {paths.DAEMON_JSON} && exit 0
test -n "$(ls /var/lib/docker/containers 2>/dev/null)" && exit 0
systemctl --quiet is-enabled {paths.ENGINE_SOCKET_UNIT} 2>/dev/null || exit 0
ask="systemctl show --value {paths.ENGINE_UNIT} --property"
test "$($ask WantedBy,RequiredBy,BoundBy | xargs)" = multi-user.target || exit 0
$ask Job | xargs --no-run-if-empty systemctl cancel || :
"""

# Keeps the files that another part of the same user-data writes; by default, one list would replace
# the other.
MERGE_HOW = "list(append)+dict(no_replace,recurse_list)+str()"
BOOTSTRAP_SCRIPT = "cloud-init/bootstrap.py"
DOCKER_KEY = "cloud-init/docker.asc"
_CONFIG_PATH = str(paths.USER_DATA_FILES / "bootstrap.json")
# cloud-init's module `scripts_user` runs the files of this directory in the order of their names,
# whether or not one fails: a script in user-data is `part-NNN`, and `runcmd` has that name.
LAST_SCRIPT_PATH = "/var/lib/cloud/instance/scripts/zz-nodeagent"
# cloud-init creates it before it starts that module, which it never starts again.
SCRIPTS_USER_SEMAPHORE = "/var/lib/cloud/instance/sem/config_scripts_user"
# If the owner's commands reboot the machine, the per-boot script installs in the next boot.
LAST_SCRIPT = f"""\
#!/bin/sh
rm -f {LAST_SCRIPT_PATH}
test "$(systemctl is-system-running)" = stopping && exit 0
test -e {paths.CLOUD_INIT_SCRIPT} || exit 0
exec sh {paths.CLOUD_INIT_SCRIPT}
"""
# Inserted at the top of the per-boot script, which cloud-init runs before the owner's commands.
WAIT_FOR_LAST_SCRIPT = f"""\
test -s {LAST_SCRIPT_PATH} && ! test -e {SCRIPTS_USER_SEMAPHORE} && exec sync
"""
# The cloud-init modules that our part needs, by the key with which a user can replace their list.
_NEEDED_MODULES = {
    "cloud_init_modules": ("write_files",),
    "cloud_final_modules": ("scripts_per_boot", "scripts_user"),
}
_CLOUD_CONFIG_HEADER = re.compile(r"#cloud-config(?!-)", re.IGNORECASE)
_JINJA_HEADER = re.compile(r"##[ \t]*template:[ \t]*jinja", re.IGNORECASE)
# None of these reads past the next opening, or a line of openings would take quadratic time.
_JINJA_STATEMENT = re.compile(r"\{%(?:(?!\{%).)*?%\}|\{#(?:(?!\{#).)*?#\}")
_JINJA_EXPRESSION = re.compile(r"\{\{(?:(?!\{\{).)*?\}\}")


@frozen_dataclass
class StagedFile:
    """A file that a new machine has when it first boots."""

    path: str
    mode: int
    text: str


def secrets_text(
    cluster: Cluster, role: Role, server_secrets: ServerSecrets, pki: Pki, now: float
) -> Secret:
    """Return the text of secrets.json for this role; only servers get the cluster key."""
    if role == "server":
        return cluster_secrets.dump(server_secrets)
    worker_secrets = cluster_secrets.for_workers(server_secrets, cluster, pki, now)
    return cluster_secrets.dump(worker_secrets)


def staged_files(
    cluster: Cluster, role: Role, secrets_json: Secret | None, source: Source = DEFAULT_SOURCE
) -> tuple[StagedFile, ...]:
    """Return the files that make a machine a node of this role; the last is the script to run.

    A machine without Docker gets it from `source`, unless the cluster sets `engine.packages`.

    Raises SpecError if the cluster file lacks a setting that the role needs, and UsageError if
    secrets are missing, or are given although security is off.
    """
    if cluster.is_secured and secrets_json is None:
        raise UsageError(
            "machines of a secured cluster need its keys: add --secrets secrets.json, which "
            "`nodeagent secrets new secrets.json` makes once for a cluster (or say `security: "
            "off`, and nothing is encrypted or authenticated)"
        )
    if secrets_json is not None and not cluster.is_secured:
        raise UsageError("the cluster file says `security: off`, so --secrets has no use: drop one")
    node = spec.dump(_spec_for_role(cluster, role))
    node_yaml = yaml.safe_dump(node, sort_keys=False, allow_unicode=True)
    spec.parse(node_yaml, f"node.yaml of a {role}", Spec)
    staged = [_staged_file("node.yaml", node_yaml)]
    config = {  # bootstrap.json
        "spec": str(paths.USER_DATA_FILES / "node.yaml"),
        "script": str(paths.CLOUD_INIT_SCRIPT),
        **_apt_packages(cluster, source),
    }
    if secrets_json is not None:
        staged.append(_staged_file("secrets.json", secrets_json.reveal()))
        config["secrets"] = str(paths.USER_DATA_FILES / "secrets.json")
    agent = cluster.agent
    for name, value in dataclasses.asdict(agent).items():
        if value:
            config[name] = value
    script = StagedFile(config["script"], 0o755, SCRIPT)
    if agent.sha256 and not agent.url:  # then the cluster's servers have the program
        servers = [f"{name}:{port_numbers.FILES_PORT}" for name in server_names(cluster.join)]
        config["servers"] = " ".join(servers)
        if cluster.ports.is_cluster_closed and secrets_json is not None:
            knock_file = resources.files("nodeagent") / "machine/network/firewall_knock.py"
            staged.append(_staged_file("firewall_knock.py", knock_file.read_text("utf-8")))
            script = StagedFile(script.path, 0o700, _knocking_script(cluster, role, secrets_json))
    bootstrap_json = json.dumps(config, indent=2) + "\n"
    return (
        *staged,
        _staged_file("bootstrap.json", bootstrap_json),
        _staged_file("docker.asc", read_data_file(DOCKER_KEY), mode=0o644),
        _staged_file("bootstrap.py", _shortened(read_data_file(BOOTSTRAP_SCRIPT)), mode=0o644),
        script,
    )


def with_setting(files: Sequence[StagedFile], key: str, value: object) -> tuple[StagedFile, ...]:
    """Return a new machine's files with this value in its spec, which is the first of them."""
    node_yaml, *others = files
    node = {**document.load(node_yaml.text), key: value}
    return (dataclasses.replace(node_yaml, text=yaml.safe_dump(node, sort_keys=False)), *others)


def engine_source(files: Iterable[StagedFile]) -> Source:
    """Return the source of Docker in a new machine's files."""
    config = next((file.text for file in files if file.path == _CONFIG_PATH), "")
    try:
        return source_of(json_text.parse(config)["engine"]) or DEFAULT_SOURCE
    except (ValueError, LookupError, TypeError):
        return DEFAULT_SOURCE


def read_data_file(name: str) -> str:
    """Return one of the program's files below data/."""
    return (resources.files("nodeagent") / "data" / name).read_text("utf-8")


def _shortened(script: str) -> str:
    """Return a Python script without lines of comments and its functions' docstrings.

    That leaves room for the user's own user-data at providers that accept only 16 or 32 KiB.
    """
    script = re.sub(r'(?m)(^(?:def |\) -> ).*:\n) +"""(?s:.*?)"""\n', r"\1", script)
    return re.sub(r"(?m)^ *# .*\n", "", script)


def _knocking_script(cluster: Cluster, role: Role, secrets_json: Secret) -> str:
    """Return SCRIPT with port knocking at the servers. The result contains the gossip key."""
    from nodeagent.machine.pki.local_pki import LocalPki

    pki = LocalPki()
    node_secrets = cluster_secrets.parse(secrets_json.reveal(), "secrets.json", role, pki)
    knock = KNOCK_SCRIPT.format(
        stage=paths.USER_DATA_FILES,
        port=port_numbers.FILES_PORT,
        servers=" ".join(server_names(cluster.join)),
        key=cluster_secrets.derive_keys(node_secrets, pki).gossip[0].reveal(),
    )
    return SCRIPT.replace("exec python3", f"{knock}exec python3")


def _staged_file(name: str, text: str, mode: int = 0o600) -> StagedFile:
    return StagedFile(str(paths.USER_DATA_FILES / name), mode, text)


def render(
    cluster: Cluster, role: Role, secrets_json: Secret | None, source: Source = DEFAULT_SOURCE
) -> str:
    """Return the user-data for all nodes of this role. It may contain secrets.

    Raises as `staged_files` does, and UsageError if the result exceeds the providers' size limit.
    """
    entries = [
        {"path": file.path, "permissions": f"{file.mode:04o}", "content": file.text}
        for file in staged_files(cluster, role, secrets_json, source)
    ]
    defer_engine = ["cloud-init-per", "instance", "nodeagent", "sh", "-c", DEFER_ENGINE_SCRIPT]
    document = {"merge_how": MERGE_HOW, "bootcmd": [defer_engine], "write_files": entries}
    user_data = HEADER.format(role=role, cluster=cluster.cluster) + _dump_yaml(document)
    fix = "make the cluster file shorter: a DNS name in `join` stands for any number of addresses"
    _check_size(user_data, fix)
    return user_data


def _check_size(user_data: str, fix: str) -> None:
    """Raise UsageError, with this fix, if the user-data exceeds the providers' size limit."""
    size = len(user_data.encode())
    if size > MAX_BYTES:
        raise UsageError(
            f"the user-data is {size} bytes and providers take {MAX_BYTES} at most; {fix}"
        )


def _spec_for_role(cluster: Cluster, role: Role) -> Spec:
    """Return the spec for one role. It omits `agent`, which is not needed after installation."""
    restore = cluster.restore if role == "server" else Restore()
    return dataclasses.replace(spec.for_role(cluster, role), agent=Agent(), restore=restore)


@functools.lru_cache(maxsize=2)  # `bootstrap` checks the text of each role, and then reads it
def parse_files(user_data: str) -> tuple[StagedFile, ...]:
    """Return the files of `staged_files` in our user-data, even if the user's was merged in.

    Raises SpecError, LookupError, TypeError or ValueError for any other text.
    """
    config = load_yaml(user_data)
    if isinstance(config, list):  # a #cloud-config-archive, whose last part is ours
        config = load_yaml(str(config[-1]["content"]))
    files = []
    for entry in config["write_files"]:
        if _is_staged_path(entry["path"]):
            mode = int(entry["permissions"], 8)
            files.append(StagedFile(entry["path"], mode, entry["content"]))
    if not files:
        raise ValueError("it has no files of nodeagent")
    return tuple(files)


def tar_archive(files: Iterable[StagedFile]) -> Secret:
    """Return a tar archive of these files, decoded as Latin-1 so that it fits in a Secret."""
    with io.BytesIO() as buffer:
        with tarfile.TarFile(fileobj=buffer, mode="w") as archive:
            for file in files:
                content = file.text.encode("utf-8", "replace")
                entry = tarfile.TarInfo(file.path.lstrip("/"))
                entry.size = len(content)
                entry.mode = file.mode
                archive.addfile(entry, io.BytesIO(content))
        return Secret(buffer.getvalue().decode("latin-1"))


def _is_staged_path(path: str) -> bool:
    """Whether `staged_files` may have a file with this path."""
    file = PurePosixPath(path)
    return file.is_relative_to(paths.USER_DATA_FILES) or str(file) == str(paths.CLOUD_INIT_SCRIPT)


def load_yaml(user_data: str) -> Any:
    """Return the value in user-data as cloud-init reads it; raises SpecError."""
    return document.load(user_data, "the user-data", file_limits.ANY_YAML, document.StandardLoader)


class _Dumper(yaml.SafeDumper):
    """Writes texts of several lines as literal blocks, so that people can read the files."""


def _represent_string(dumper: _Dumper, text: str) -> yaml.Node:
    style = "|" if "\n" in text else None
    return dumper.represent_scalar(document.STRING_TAG, text, style=style)


_Dumper.add_representer(str, _represent_string)


def _dump_yaml(config: object) -> str:
    """Return the YAML of user-data, without its header."""
    return yaml.dump(config, Dumper=_Dumper, sort_keys=False, allow_unicode=True, width=1000)


def _apt_packages(cluster: Cluster, source: Source) -> dict[str, str]:
    """Return the packages that a new machine installs if missing, by key in bootstrap.json."""
    packages = {"engine": PACKAGE_BY_SOURCE[cluster.engine.packages or source]}
    if cluster.updates.window is not None:
        packages["with_engine"] = "needrestart"  # which restarts what uses an updated library
    # These two are for a machine that has no program with the name of their key.
    is_filtered = cluster.ports.public is not None or cluster.ports.is_cluster_closed
    if is_filtered or cluster.is_isolated or cluster.network.is_encrypted:
        packages["nft"] = "nftables"
    if cluster.network.is_encrypted:
        packages["wg"] = "wireguard-tools"
    return packages


# -- Merging the user's user-data


def read_own(file: Path) -> str:
    """Return the text of the user's user-data; raises SpecError if it cannot be merged."""
    name = input_file.display_name(file)
    try:
        own = input_file.decode(document.read_bytes(file, file_limits.USER_DATA))
    except document.LimitError as error:
        raise error.in_file(name) from None
    except OSError as error:
        raise _error(name, f"cannot be read: {error.strerror}") from error
    except UnicodeDecodeError as error:
        raise _error(name, "is not UTF-8 text", "save it as UTF-8, uncompressed") from error
    check_own(own, name)
    return own


def check_own(own: str, own_name: str) -> None:
    """Raise SpecError if the user's user-data cannot be merged. This does not need ours."""
    _parse_own(own, own_name)


def merge_cloud_config(ours: str, own: str, own_name: str) -> str:
    """Return user-data that applies both `ours` (from `render`) and `own`.

    A `#cloud-config` is merged with ours into one document. cloud-init reads it with PyYAML's safe
    loader, as this module does, so every value keeps its meaning. A script or a Jinja template
    cannot be parsed here, so it becomes the unchanged first part of a `#cloud-config-archive` whose
    last part is ours.

    nodeagent is installed after the user's commands, as it is by `nodeagent bootstrap`. It
    therefore finds any disks that they mount, Engine that they install, or ufw that they enable.

    Raises SpecError, with `own_name` as the file's name, if `own` is invalid or conflicts with
    ours, and UsageError if the result exceeds the providers' size limit.
    """
    part_type, own_content = _parse_own(own, own_name)
    our_config = _with_late_installation(load_yaml(ours))
    header = "".join(itertools.takewhile(lambda line: line.startswith("#"), ours.splitlines(True)))
    if isinstance(own_content, dict):
        body = _dump_yaml(_merge_keys(our_config, own_content))
    else:
        header = header.replace("#cloud-config", "#cloud-config-archive", 1)
        # Ours is last, because the `merge_how` of the later part decides.
        our_text = f"#cloud-config\n{_dump_yaml(our_config)}"
        parts = [
            {"type": part_type, "content": own_content},
            {"type": "text/cloud-config", "content": our_text},
        ]
        body = _dump_yaml(parts)
    merged = header + body
    _check_size(merged, f"make {own_name} shorter: have machines download large files")
    return merged


def _with_late_installation(config: dict[str, Any]) -> dict[str, Any]:
    """Return our cloud-config, changed so that it installs after the user's commands."""
    files = []
    for entry in config["write_files"]:
        if entry["path"] == str(paths.CLOUD_INIT_SCRIPT):
            shebang, _, commands = entry["content"].partition("\n")
            files.append({**entry, "content": f"{shebang}\n{WAIT_FOR_LAST_SCRIPT}{commands}"})
        else:
            files.append(entry)
    files.append({"path": LAST_SCRIPT_PATH, "permissions": "0755", "content": LAST_SCRIPT})
    return {**config, "write_files": files}


def _merge_keys(ours: dict[str, Any], own: dict[str, Any]) -> dict[str, Any]:
    """Merge two cloud-configs. Our files come first: cloud-init stops at the first write error.

    The only other key that both can contain is `merge_how`. It affects further parts that the user
    may add, so the user's value is kept.
    """
    merged = {**ours, **own}
    for key, entries in ours.items():
        if isinstance(entries, list):
            merged[key] = entries + (own.get(key) or [])
    return merged


# -- Validating the user's user-data


def _parse_own(own: str, name: str) -> tuple[str, dict[str, Any] | str]:
    """Return its MIME type, and the keys of a cloud-config or else the text; raises SpecError."""
    try:
        document.check_size(own, file_limits.USER_DATA)
    except document.LimitError as error:
        raise error.in_file(name) from None
    if re.search(r"[\ud800-\udfff]", own):
        raise _error(name, "is not UTF-8 text", "save it as UTF-8, uncompressed")
    text = own.removeprefix("\ufeff").replace("\r\n", "\n")
    stripped = text.lstrip()
    if GENERATED_MARKER in text[:MARKER_WITHIN]:
        raise _error(name, "is user-data that nodeagent has written", "name your own file")
    if _CLOUD_CONFIG_HEADER.match(stripped):
        return "text/cloud-config", _parse_cloud_config(text, name)
    if _JINJA_HEADER.match(stripped):
        _check_template(text, name)
        return "text/jinja2", stripped
    if stripped.startswith("#!"):
        return "text/x-shellscript", stripped
    if re.match(r"content-type:|mime-version:|#cloud-config-archive", stripped, re.IGNORECASE):
        raise _error(name, "has several parts", "give one #cloud-config, with scripts in runcmd")
    message = "does not begin with #cloud-config, #! or ## template: jinja"
    raise _error(name, message, "if it is a cloud-config, make #cloud-config its first line")


def _parse_cloud_config(text: str, name: str) -> dict[str, Any]:
    tree = document.compose(text, name, file_limits.USER_DATA, document.StandardLoader)
    # Constructing a tree resolves its merge keys in place, so the keys are taken before.
    key_nodes = [key for key, _ in tree.value] if isinstance(tree, yaml.MappingNode) else []
    config = None if tree is None else document.construct(tree, name)
    if config is None:
        return {}
    if not isinstance(config, dict):
        raise _error(name, "holds no mapping of keys to values")
    problems = []
    lines: dict[str, int] = {}
    for key_node in key_nodes:
        key = key_node.value
        line = key_node.start_mark.line + 1
        if key in lines and key != "<<":
            message = f"{key!r} is given twice, and cloud-init would ignore the first"
            problems.append(Problem(name, line, "", message, f"join it with line {lines[key]}"))
        lines[key] = line
    for key, message, hint in _conflicts(config):
        problems.append(Problem(name, lines.get(key), key, message, hint))
    if problems:
        raise SpecError(tuple(problems))
    return config


def _check_template(text: str, name: str) -> None:
    """Raise SpecError for the conflicts that show in a template before it is rendered."""
    without_jinja = _JINJA_EXPRESSION.sub("value", _JINJA_STATEMENT.sub("", text))
    config = None
    with contextlib.suppress(SpecError):  # it may be YAML only once it is rendered
        config = load_yaml(without_jinja)
    if not isinstance(config, dict):
        return
    written_out = {key: value for key, value in config.items() if isinstance(value, list)}
    problems = tuple(Problem(name, None, *conflict) for conflict in _conflicts(written_out))
    if problems:
        raise SpecError(problems)


def _conflicts(config: dict[str, Any]) -> Iterator[tuple[str, str, str]]:
    """Yield a key, a message and a hint for each setting that would break our part."""
    lists = {}
    for key in ("bootcmd", "write_files", *_NEEDED_MODULES):
        value = config.get(key)
        if isinstance(value, list):
            lists[key] = value
        elif value is not None:
            yield key, "has to be a list", "begin each entry with `- `"
    for entry in lists.get("write_files", ()):
        path = entry.get("path") if isinstance(entry, dict) else None
        if not isinstance(path, str):
            yield "write_files", "has an entry without a path", ""
        elif _is_our_path(path):
            yield "write_files", f"has {path!r}, where nodeagent writes", "choose another path"
    for key, needed in _NEEDED_MODULES.items():
        if key not in config:
            continue
        listed = {_module_name(entry) for entry in lists.get(key, ())}
        missing = ", ".join(module for module in needed if module not in listed)
        if missing:
            message = f"replaces cloud-init's list with one that lacks {missing}"
            yield key, message, "add that, or nodeagent is not installed"


def _is_our_path(path: str) -> bool:
    absolute_path = posixpath.normpath("/" + path.lstrip("/"))
    return absolute_path == LAST_SCRIPT_PATH or _is_staged_path(absolute_path)


def _module_name(entry: Any) -> str:
    """Return the name in `NAME`, `[NAME, FREQUENCY]` or `{name: NAME}`, in its current spelling."""
    name = entry
    if isinstance(entry, list) and entry:
        name = entry[0]
    elif isinstance(entry, dict):
        name = entry.get("name")
    return name.replace("-", "_").removeprefix("cc_") if isinstance(name, str) else ""


def _error(name: str, message: str, hint: str = "") -> SpecError:
    return SpecError((Problem(name, None, "", message, hint),))
