"""Keeps users' text from being changed by a Swarm's templates, or by being printed.

A Swarm expands templates in variables, the host name, and mounts (swarmkit, template/expand.go). A
text is meant as one only if it refers to `.Service`, `.Node` or `.Task`.
"""

from __future__ import annotations

import re

from nodeagent.laptop.deploy.translate import local_paths
from nodeagent.laptop.deploy.translate.entries import Entry

_FIELDS = {  # swarmkit, template/context.go
    "Service": ("ID", "Name", "Labels"),
    "Node": ("ID", "Hostname", "Platform"),
    "Task": ("ID", "Name", "Slot"),
}
_STRING = r"""(?:"[^"]*"|`[^`]*`)"""
_REFERENCE = re.compile(
    rf"""\{{\{{(?:[^{{}}"`]|{_STRING})*?(?<!\w)\.(Service|Node|Task)\b(?:\.(\w+))?(?=.*\}}\}})""",
    re.DOTALL,
)


def escaped(entry: Entry) -> str:
    """Return the text from which a Swarm makes this value."""
    text = str(entry.value)
    return text if _is_template(entry) else text.replace("{{", '{{"{{"}}')


def _is_template(entry: Entry) -> bool:
    references = _REFERENCE.findall(str(entry.value))
    for parent, name in references:
        if name and name not in _FIELDS[parent]:
            hint = f".{parent} has {', '.join(_FIELDS[parent])}"
            entry.refuse(f"{entry.label} has a template with an unknown field", hint)
    return bool(references)


def check_names(root: Entry) -> None:
    """Refuse the names and paths that would not stay as they are.

    They are not escaped, because they are also looked for on the nodes, and printed in commands.
    """
    in_mounts: list[Entry] = []
    for service in root["services"]:
        in_mounts += service["tmpfs"]
        for mount in service["volumes"]:
            if not local_paths.is_local(mount):
                in_mounts += [mount["source"], mount["target"], *mount["volume"]["labels"]]
            elif local_paths.local_path(mount).kind is not local_paths.Kind.SMALL_FILE:
                in_mounts.append(mount["target"])
    for volume in root["volumes"]:
        in_mounts += [volume["name"], *volume["labels"], *volume["driver_opts"]]
    for entry in in_mounts:
        if "{{" in str(entry.value) and not _is_template(entry):
            message = f"{entry.label} has a {{{{, which a Swarm would take for a template"
            entry.refuse(message, "use a value without it")
    names = [each["name"] for kind in ("networks", "secrets", "configs") for each in root[kind]]
    for entry in (*names, *(each for each in in_mounts if "labels" not in each.keys[2:])):
        if not str(entry.value).isprintable():
            entry.refuse(f"{entry.label} has a line break or a control character", "remove it")
