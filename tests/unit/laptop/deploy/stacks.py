"""Stacks from the content of a Compose file, through the stages read and translate."""

from __future__ import annotations

import json
from pathlib import Path
from tempfile import TemporaryDirectory

from nodeagent.laptop.deploy.read.files import read_project
from nodeagent.laptop.deploy.specs import StackSpecs
from nodeagent.laptop.deploy.translate.stack import translate


def stack_of(name: str, content, *overrides: str) -> StackSpecs:
    """Each volume that a service mounts is defined, unless `content` does that."""
    mounts = [mount for each in content["services"].values() for mount in each.get("volumes", ())]
    volumes: dict[str, object] = {name: {} for name in map(_volume_of, mounts) if name}
    with TemporaryDirectory() as directory:
        path = Path(directory, "stack.yaml")
        path.write_text(json.dumps(content | {"volumes": volumes | content.get("volumes", {})}))
        others = [Path(directory, f"{number}.yaml") for number in range(len(overrides))]
        for other, text in zip(others, overrides, strict=True):
            other.write_text(text)
        return translate(read_project([path, *others], {}, name=name))


def _volume_of(mount) -> str:
    if isinstance(mount, str):
        return "" if mount.startswith("/") else mount.partition(":")[0]
    return str(mount.get("source", "")) if mount["type"] == "volume" else ""
