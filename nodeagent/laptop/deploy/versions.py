"""Names configs and secrets by their content, since a Swarm cannot change them."""

from __future__ import annotations

import hmac
from collections.abc import Mapping, Sequence
from dataclasses import field

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.deploy import on_node
from nodeagent.laptop.deploy.stack import Stack, add_label
from nodeagent.machine.ssh.remote_script import script_for
from nodeagent.machine.swarm.services import STACK_LABEL, SwarmService

SCRIPT = script_for(on_node.stored_files)
VERSION_LABEL = "nodeagent.version-of"  # only objects with this label are ever removed
DIGEST_LENGTH = 12
MAX_NAME_LENGTH = 64  # swarmkit, manager/controlapi/common.go

Version = tuple[str, str]  # `config` or `secret`, and its name


@frozen_dataclass
class StoredFiles:
    """What a server reports: the labels of each config and secret, by its name."""

    key: str = field(repr=False)  # without it, a digest does not help to guess a password
    configs: Mapping[str, Mapping[str, str]]
    secrets: Mapping[str, Mapping[str, str]]

    def versions_of(self, stack: str) -> list[Version]:
        found = []
        for kind, objects in (("config", self.configs), ("secret", self.secrets)):
            for name, labels in objects.items():
                if labels.get(STACK_LABEL) == stack and VERSION_LABEL in labels:
                    found.append((kind, name))
        return found


def name_versions(stack: Stack, stored: StoredFiles) -> list[Version]:
    """Name each config and secret after its content, in the files; return the new names.

    An explicit `name` is left alone, because other stacks may rely on it.
    """
    versions = []
    for (section, key), content in stack.files.contents.items():
        entry, merged = stack.files.entry(section, key), stack.merged[section][key]
        if merged.get("name"):
            continue
        base = f"{stack.name}_{key}"
        message = f"{base}\0{merged.get('template_driver', '')}\0".encode() + content
        digest = hmac.new(stored.key.encode(), message, "sha256").hexdigest()[:DIGEST_LENGTH]
        entry["name"] = f"{base[: MAX_NAME_LENGTH - DIGEST_LENGTH - 1]}-{digest}"
        add_label(entry, VERSION_LABEL, base)
        versions.append((section[:-1], entry["name"]))
    return versions


def used_versions(services: Sequence[SwarmService]) -> set[Version]:
    """Return the configs and secrets that a service uses, or would use after a rollback."""
    templates = [each.template for each in services] + [each.previous_template for each in services]
    return {(file.kind, file.name) for each in templates for file in (*each.configs, *each.secrets)}
