"""Builds a project's images with the user's own Docker, and finds those that are only there."""

from __future__ import annotations

import atexit
import contextlib
import json
from collections.abc import Mapping, Sequence
from pathlib import Path

from nodeagent.core.advice import Say
from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import HostError, RefusedError
from nodeagent.core.json_text import JsonObject
from nodeagent.laptop import ignore_files
from nodeagent.laptop.deploy.build.bake_file import (
    Output,
    bake_file,
    local_contexts,
    ssh_keys,
    with_linked,
)
from nodeagent.laptop.deploy.build.build_tags import BuildTags
from nodeagent.laptop.deploy.build.docker_images import is_for, local_image, platform_of
from nodeagent.laptop.deploy.build.local_image import LocalImage
from nodeagent.laptop.deploy.read.project import Project
from nodeagent.laptop.directory.directory import ClusterDirectory, key_globs
from nodeagent.machine.docker import command
from nodeagent.machine.docker.layer_cache import LayerCache, lock_cache

LOOKUP_TIMEOUT_S = 10  # a deployment that needs no Docker waits this long for one that hangs


def build_images(
    project: Project, platforms: Mapping[str, Sequence[str]], directory: ClusterDirectory, say: Say
) -> dict[str, LocalImage]:
    """Build these services, each for its platforms, and return their images by the same keys.

    The images can be read until the program exits. Raises RefusedError and HostError, or SpecError
    if a `build` section is wrong.
    """
    if not platforms:
        return {}
    needed = with_linked(project, platforms)
    buildx = command.find_buildx()
    if buildx is None:
        raise RefusedError(
            one_line(
                f"building {', '.join(platforms)} needs Docker with buildx: install it "
                "(https://docs.docker.com/get-started/get-docker/), or install only its client and "
                "buildx, and set DOCKER_HOST=ssh://USER@HOST to build on another machine"
            )
        )
    tags = BuildTags(project.name)
    until_exit = contextlib.ExitStack()
    atexit.register(until_exit.close)
    until_exit.callback(tags.clean_up)
    cache = lock_cache(directory.files, project.name, until_exit) if buildx.can_add_layout else None
    _keep_secrets_out(project, needed, directory, cache, say)
    layouts: set[Path | None] = set()
    names: dict[str, dict[str, str]] = {key: {} for key in platforms}
    # One platform at a time, because Docker's classic store has no images for several.
    for platform in sorted({platform for each in platforms.values() for platform in each}):
        keys = [key for key in platforms if platform in platforms[key]]
        say(one_line(f"Building {', '.join(keys)} for {platform}."))
        for key, output in _build(buildx, project, keys, platform, tags, cache).items():
            names[key][platform] = output.tags[0]
            layouts.add(output.layout)
    tags.is_complete = True
    return _read_built(names, cache.keep_only(layouts) if cache else {})


def find_local_image(name: str, platforms: Sequence[str]) -> LocalImage | None:
    """Return an image of the user's Docker; None without Docker, a running Engine or that image.

    Raises RefusedError if it lacks one of the platforms.
    """
    try:
        default = command.inspect_image(name, timeout_s=LOOKUP_TIMEOUT_S)
    except HostError:
        return None
    image_id, images = str(default.get("Id")), []  # the tag may move to another image
    for platform in sorted(platforms):
        image = default
        if not is_for(default, platform):
            with contextlib.suppress(HostError):
                image = command.inspect_image(image_id, platform)
        if not is_for(image, platform):
            raise RefusedError(
                one_line(
                    f"{name} in your Docker is for {platform_of(default)}, but a node needs "
                    f"{platform}: build it with --platform {','.join(sorted(platforms))}, or give "
                    "its service a `build` section"
                )
            )
        images.append(image)
    return local_image(images or [default], [image_id], {})


def _keep_secrets_out(
    project: Project,
    keys: Sequence[str],
    directory: ClusterDirectory,
    cache: LayerCache | None,
    say: Say,
) -> None:
    files, base = directory.files, project.paths[0].parent
    # `deploy` does this anyway. After the build, it would change the next build's context.
    with contextlib.suppress(HostError):
        ignore_files.keep_stack_out(files, project.secret_files, base, say)
    sections = [project.builds[key].section for key in keys]
    contexts = [each for section in sections for each in local_contexts(section)]
    private = [*project.secret_files, *(key for section in sections for key in ssh_keys(section))]
    if cache:  # a CI job may have its cache in the checkout
        private.append(cache.path.parent)
    try:
        cluster_files = ignore_files.private_in(files, directory.path, key_globs())
        ignore_files.keep_out_of_builds(files, [*cluster_files, *private], base, contexts, say)
    except HostError as error:
        problem = error.advice.after("nothing was built, because an image could contain secrets: ")
        raise RefusedError(problem) from error


def _build(
    buildx: command.Buildx,
    project: Project,
    keys: Sequence[str],
    platform: str,
    tags: BuildTags,
    cache: LayerCache | None,
) -> dict[str, Output]:
    """Return where each service's image is. Services with equal sections share one."""
    first: dict[str, str] = {}
    builders = {
        key: first.setdefault(json.dumps(project.builds[key].section, sort_keys=True), key)
        for key in keys
    }
    outputs = {
        key: Output(tags.new(key), cache.prepare(key, platform) if cache else None)
        for key in first.values()
    }
    file = bake_file(project, outputs, platform)
    if not buildx.bake(file.text, file.arguments, file.variables):
        raise RefusedError(
            f"the build for {platform} failed, so stack {project.name} was not changed; "
            "Docker's message is above"
        )
    return {key: outputs[builder] for key, builder in builders.items()}


def _read_built(
    names: Mapping[str, Mapping[str, str]], cached: Mapping[str, Path]
) -> dict[str, LocalImage]:
    """`names` are by service and platform."""
    inspected: dict[str, JsonObject] = {}
    for key, by_platform in names.items():
        for platform, name in by_platform.items():
            image = inspected[name] = inspected.get(name) or command.inspect_image(name)
            if not is_for(image, platform):
                raise RefusedError(
                    one_line(
                        f"the image of {key} was built for {platform_of(image)}, but a node needs "
                        f"{platform}: remove --platform from the last FROM of its Dockerfile"
                    )
                )
    return {
        key: local_image([inspected[name] for name in own.values()], list(own.values()), cached)
        for key, own in names.items()
    }
