"""The tags of the images that a deployment builds in the user's Docker.

Each image gets two tags that no other command uses. The one that ends in `-in-use` protects it
until the command exits. The other keeps it until the stack's next build has replaced it, so that
Docker need not load or unpack the unchanged layers again.
"""

from __future__ import annotations

import contextlib
import re
import secrets
import time
from dataclasses import dataclass, field

from nodeagent.core.errors import HostError
from nodeagent.machine.docker import command

ABANDONED_AFTER_S = 24 * 3600  # then the command that built the image was killed

_IN_USE = "-in-use"
_TAG = re.compile(rf".*-(?P<time>\d+)-(?P<run>[0-9a-f]{{8}})(?P<in_use>{_IN_USE})?")


@dataclass
class BuildTags:
    """The tags of one command."""

    stack: str
    is_complete: bool = False  # all of its builds have succeeded
    _run: str = field(default_factory=lambda: secrets.token_hex(4))
    _count: int = 0

    def new(self, service: str) -> tuple[str, str]:
        """Return the name under which an image is used, and the name that stays."""
        self._count += 1
        label = re.sub(r"[^A-Za-z0-9]+", "_", service)[:64]
        name = f"{self._repository}:{label}-{self._count}-{int(time.time())}-{self._run}"
        return name + _IN_USE, name

    def clean_up(self) -> None:
        """Leave one build of the stack, and those that other commands use. Raises nothing."""
        with contextlib.suppress(HostError):
            tags = filter(self._is_obsolete, command.list_tags(self._repository))
            if names := [f"{self._repository}:{tag}" for tag in tags]:
                command.remove_tags(names)

    @property
    def _repository(self) -> str:
        """On `localhost`, so that no `docker push` or `docker pull` of it reaches Docker Hub."""
        return "localhost/nodeagent/" + "-".join(re.findall(r"[a-z0-9]+", self.stack.lower()))[:200]

    def _is_obsolete(self, tag: str) -> bool:
        found = _TAG.fullmatch(tag)
        if found is None:
            return False
        is_own = found["run"] == self._run
        if found["in_use"]:
            return is_own or time.time() - int(found["time"]) > ABANDONED_AFTER_S
        return not is_own if self.is_complete else is_own
