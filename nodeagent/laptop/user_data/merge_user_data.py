"""Merges the owner's own user-data with nodeagent's, so that cloud-init applies both.

A `#cloud-config` becomes one document with ours. cloud-init reads it with PyYAML's safe loader, as
this module does, so every value keeps its meaning. A script or a Jinja template cannot be parsed
here: it stays as it is, as the first part of a `#cloud-config-archive` whose last part is ours.

nodeagent is then installed after the owner's commands, as it is by `nodeagent bootstrap`. So it
finds the disks that they mount, the Engine that they install, and the ufw that they enable.
"""

from __future__ import annotations

import contextlib
import itertools
import posixpath
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import yaml

from nodeagent.core import file_limits, paths
from nodeagent.core.errors import Problem, SpecError
from nodeagent.laptop.user_data import cloud_config
from nodeagent.machine import input_file
from nodeagent.spec import document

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

# The modules of cloud-init that our part needs, by the key that replaces the list which has them.
_NEEDED_MODULES = {
    "cloud_init_modules": ("write_files",),
    "cloud_final_modules": ("scripts_per_boot", "scripts_user"),
}
_CLOUD_CONFIG_HEADER = re.compile(r"#cloud-config(?!-)", re.IGNORECASE)
_JINJA_HEADER = re.compile(r"##[ \t]*template:[ \t]*jinja", re.IGNORECASE)
# None of these reads past the next opening, or a line of openings would take quadratic time.
_JINJA_STATEMENT = re.compile(r"\{%(?:(?!\{%).)*?%\}|\{#(?:(?!\{#).)*?#\}")
_JINJA_EXPRESSION = re.compile(r"\{\{(?:(?!\{\{).)*?\}\}")


def read_own(file: Path) -> str:
    """Return the text of the owner's user-data; raises SpecError if it cannot be merged."""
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
    """Raise SpecError if the owner's user-data cannot be merged, before there is any of ours."""
    _parse_own(own, own_name)


def merge_cloud_config(ours: str, own: str, own_name: str) -> str:
    """Return user-data that does all that `ours` and `own` do; `own_name` is for messages.

    `ours` is from `cloud_config.render`. Raises SpecError if `own` is invalid or conflicts with it,
    and UsageError if the result is longer than a provider takes.
    """
    part_type, own_content = _parse_own(own, own_name)
    our_config = _with_late_installation(cloud_config.load_yaml(ours))
    header = "".join(itertools.takewhile(lambda line: line.startswith("#"), ours.splitlines(True)))
    if isinstance(own_content, dict):
        body = cloud_config.dump_yaml(_merge_keys(our_config, own_content))
    else:
        header = header.replace("#cloud-config", "#cloud-config-archive", 1)
        # Ours is last, because the `merge_how` of the later part decides.
        our_text = f"#cloud-config\n{cloud_config.dump_yaml(our_config)}"
        parts = [
            {"type": part_type, "content": own_content},
            {"type": "text/cloud-config", "content": our_text},
        ]
        body = cloud_config.dump_yaml(parts)
    merged = header + body
    cloud_config.check_size(merged, f"make {own_name} shorter: have machines download large files")
    return merged


def _with_late_installation(config: dict[str, Any]) -> dict[str, Any]:
    """Return our cloud-config, changed so that it installs after the owner's commands."""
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
    """Return the keys of both. Our files come first: cloud-init stops at one that it cannot write.

    The only other key that both can have is `merge_how`, which concerns further parts that the
    owner may add, so theirs stays.
    """
    merged = {**ours, **own}
    for key, entries in ours.items():
        if isinstance(entries, list):
            merged[key] = entries + (own.get(key) or [])
    return merged


# -- the owner's file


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
    if cloud_config.GENERATED_MARKER in text[: cloud_config.MARKER_WITHIN]:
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
        config = cloud_config.load_yaml(without_jinja)
    if not isinstance(config, dict):
        return
    written_out = {key: value for key, value in config.items() if isinstance(value, list)}
    problems = tuple(Problem(name, None, *conflict) for conflict in _conflicts(written_out))
    if problems:
        raise SpecError(problems)


def _conflicts(config: dict[str, Any]) -> Iterator[tuple[str, str, str]]:
    """Yield a key, a message and a hint for all that would keep our part from working."""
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
    return absolute_path == LAST_SCRIPT_PATH or cloud_config.is_staged_path(absolute_path)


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
