"""Checks that the layers of the Engine's images are complete on disk."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator

from nodeagent.diagnose.engine.helpers import REQUIRES_ENGINE, engine_log
from nodeagent.diagnose.engine.image_layers_facts import DAMAGED_IMAGES
from nodeagent.shared.findings import Facts, Finding, join_first, post_startup_check

# As dockerd logs a container that it could not create (moby daemon/graphdriver/overlay2).
_FAILED_MOUNT = re.compile(r"/overlay2/.*(no such file|invalid argument)")


def _check_layers(facts: Facts) -> Iterator[Finding]:
    """Report damaged images: a failure if the Engine has failed to mount one, else a warning."""
    for damage in facts.if_collected(DAMAGED_IMAGES, []):
        errors = [line for line in engine_log(facts)["lines"] if _FAILED_MOUNT.search(line)]
        images = sorted(damage["images"], key=lambda image: not image["tags"])
        names = [image["tags"][0] if image["tags"] else image["id"][:19] for image in images]
        subject = f"the image {names[0]} is"
        if len(names) > 1:
            subject = f"the images {join_first(names, 2)} are"
        yield Finding(
            cause=f"{subject} damaged on this node's disk: files of a layer are missing",
            evidence=(f"{damage['missing'][0]['path']} is missing", *errors[-1:]),
            look=(f"docker ps -a --filter ancestor={shlex.quote(images[0]['id'])}",),
            severity="fail" if errors else "warn",
        )


CHECKS = (
    post_startup_check(
        "use.images", "use", "the layers of images are complete", _check_layers, REQUIRES_ENGINE
    ),
)
