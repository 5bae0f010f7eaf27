"""Checks that a test container starts and exits on this node, and explains why if it does not."""

from __future__ import annotations

import contextlib
import hashlib
import re
import shlex
from collections.abc import Iterator
from dataclasses import replace
from pathlib import PurePosixPath
from typing import TypedDict

from nodeagent.core import error_texts, paths
from nodeagent.core.errors import CommandTimeout, HostError
from nodeagent.core.json_text import nested_object
from nodeagent.diagnose.advice import move_away_command
from nodeagent.diagnose.baseline.baseline import NO_RESULTS, ProbeResults
from nodeagent.diagnose.collect import Context, FactSource, parse_json_object
from nodeagent.diagnose.engine.facts import (
    REQUIRES_ENGINE,
    daemon_options,
    engine_log,
    innermost_error,
    read_engine_info,
    running_info,
)
from nodeagent.shared.findings import (
    Fact,
    Facts,
    Finding,
    failure,
    join_first,
    note,
    post_startup_check,
    warning,
)
from nodeagent.shared.fixes import Fixes, restarts, safe

START_TIMEOUT_S = 8.0  # a start takes a few tenths of a second
SHIM = "containerd-shim-runc-v2"
DEFAULT_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"  # systemd.exec(5)
MAX_ERROR_LENGTH = 2000

NO_START = "no container starts on this node"
READ_LOGS = f"journalctl -b -u {paths.ENGINE_UNIT} -u {paths.CONTAINERD_UNIT} -n 30"
CONSEQUENCES = ("use.containers", "use.tasks", "use.ports", "eng.containers")


# A bundle of 0.2.0 has the results of running the shim and the runtime.
RUNTIME_PROBES: Fact[ProbeResults] = Fact("try.runtime")
# runc's error if the probe's own program or mounts are at fault (libcontainer/rootfs_linux.go).
_PROBE_UNSUITABLE = re.compile(r'"/bin/true": |mounting \\?"/(usr|bin|lib|lib64)\\?" to rootfs')
# Errors that any other container would have too, whichever step reports them.
_FAULT_OF_NODE = re.compile(
    f"(?i)logging|apparmor|seccomp|{error_texts.DISK_FULL}|{error_texts.READ_ONLY}"
    f"|{error_texts.NO_OPEN_FILES}|{error_texts.NO_PROCESSES}|{error_texts.NO_MEMORY}"
)


class BrokenProgram(TypedDict):
    """A program that is needed to start a container, and cannot be run."""

    name: str
    path: str  # "" if it is missing, and no package says where it belongs
    state: str  # missing | not executable | fails
    error: str  # if it fails
    package: str  # the Debian package that has the path; "" for none
    hides: list[str]  # programs of its name that come later in PATH; absent in earlier releases


class ContainerStart(TypedDict, total=False):
    """A `ContainerRun`; empty without root, or while the Engine is down."""

    stage: str
    status: int
    error: str
    exit_code: int
    is_late: bool
    program: BrokenProgram | None


def _start_container(context: Context) -> ContainerStart:
    run = context.probes.run_container(START_TIMEOUT_S)
    if run is None:
        return {}
    if run.is_late and context.probes.timeout_factor > 1:
        raise HostError("start", "a container", "no answer in time, on a busy machine")
    return {
        "stage": run.stage,
        "status": run.status,
        "error": run.error[-MAX_ERROR_LENGTH:],
        "exit_code": run.exit_code,
        "is_late": run.is_late,
        "program": _find_broken_program(context, run.error) if run.error else None,
    }


def _find_broken_program(context: Context, error: str) -> BrokenProgram | None:
    """Return the first program that the Engine's error names, and that cannot be run."""
    options = daemon_options(context)
    runtime = "runc"
    with contextlib.suppress(KeyError, TypeError):  # it is runc, or a shim
        runtime = str(options["runtimes"][options["default-runtime"]]["path"])
    shims = re.findall(r"containerd-shim-[\w-]+", error)
    for program in (*shims[:1], runtime, "docker-init"):
        name = PurePosixPath(program).name
        # Not `runc` in `io.containerd.runc.v2`, or in the shim's name.
        if re.search(rf"(?<![\w.-]){re.escape(name)}(?![\w.-])", error):
            broken = _examine_program(context, program)
            if broken is not None:
                return broken
    # A shim that crashes is not always named.
    return _examine_program(context, SHIM) if "start shim" in error and not shims else None


def _examine_program(context: Context, program: str) -> BrokenProgram | None:
    """Find a program as containerd does, and run it; None if that works."""
    name = PurePosixPath(program).name
    candidates = [program]
    if not program.startswith("/"):
        candidates = [f"{directory}/{name}" for directory in _search_path(context)]
    modes = {path: stat.mode for path in candidates if (stat := context.probes.stat(path))}
    executables = [path for path, mode in modes.items() if mode & 0o111]
    error = ""
    if executables:
        state, candidates = "fails", executables[:1]
        try:
            context.probes.run(executables[0], "-v")
            return None
        except CommandTimeout:  # the machine may be busy
            return None
        except HostError as failure:
            error = failure.cause
    elif modes:
        state, candidates = "not executable", list(modes)[:1]
    else:
        state = "missing"
    package, packaged_path = _find_package(context, candidates)
    path = candidates[0] if len(candidates) == 1 else packaged_path
    return BrokenProgram(
        name=name, path=path, state=state, error=error, package=package, hides=executables[1:]
    )


def _search_path(context: Context) -> list[str]:
    """Return the directories in containerd's PATH."""
    pid = context.unit(paths.CONTAINERD_UNIT).get("MainPID", "0")
    for variable in context.read_text(f"/proc/{pid}/environ").split("\0"):
        if variable.startswith("PATH="):
            return variable.removeprefix("PATH=").split(":")
    return DEFAULT_PATH.split(":")


def _find_package(context: Context, candidates: list[str]) -> tuple[str, str]:
    """Return the package that owns one of these paths, and that path; ("", "") if none does."""
    pattern = f"*/{PurePosixPath(candidates[0]).name}"
    with contextlib.suppress(HostError):
        listing = context.probes.run("dpkg-query", "--search", pattern, timeout_s=2.0)
        for package, path in re.findall(r"(?m)^([a-z0-9][\w.+:-]*): (/.*)$", listing):
            if path in candidates or f"/usr{path}" in candidates:
                return package, path
    return "", ""


CONTAINER_START = FactSource("try.container", _start_container, is_slow=True)


def _check_start(facts: Facts) -> Iterator[Finding]:
    start = facts.if_collected(CONTAINER_START, ContainerStart())
    if not start:
        for name, error in facts.if_collected(RUNTIME_PROBES, NO_RESULTS)["failed"].items():
            yield failure(cause=f"{NO_START}: containerd cannot run {name}: {error}")
        return
    if start["is_late"]:
        yield warning(
            cause=f"the Engine did not {start['stage']} a container within {START_TIMEOUT_S:g} s",
            look=(READ_LOGS,),
        )
        return
    if start["program"]:
        finding = _broken_program_finding(facts, start["program"])
    elif start["error"]:
        finding = _engine_error_finding(facts, start["error"], start["status"])
    elif start["exit_code"]:
        finding = failure(
            cause=f"no program runs in a container here: `true` exits with {start['exit_code']}",
            evidence=("the Engine's default seccomp profile or ulimits may be too strict",),
            look=(f"cat {paths.DAEMON_JSON}", "dmesg | tail"),
            confidence="likely",
        )
    else:
        return
    error = innermost_error(start["error"])
    engine_error = () if error in finding.cause else (f"the Engine says: {error}",)
    yield replace(finding, evidence=(*finding.evidence, *engine_error), explains=CONSEQUENCES)


def _broken_program_finding(facts: Facts, program: BrokenProgram) -> Finding:
    name, path, package = program["name"], program["path"], program["package"]
    fix: Fixes = (
        (restarts(f"apt-get install --reinstall {shlex.quote(package)}"),) if package else ()
    )
    evidence = () if package else ("no package has it: restore it as it was installed",)
    problem = f"is {program['state']}"
    if program["state"] == "not executable":
        fix, evidence = (safe(f"chmod +x {shlex.quote(path)}"),), ()
    elif program["state"] == "fails":
        problem = f"cannot be run ({' '.join(program['error'].split()[:20])})"
        if program.get("hides") and path.startswith("/usr/local/") and not package:
            evidence = (f"no package has it, and it comes before {program['hides'][0]} in PATH",)
            fix = (move_away_command(facts, shlex.quote(path)),)
    return failure(
        cause=f"{NO_START}: {path or name} {problem}",
        evidence=evidence,
        fix=fix,
        keywords=f"{paths.CONTAINERD_UNIT} /usr/local/sbin/{name} /usr/sbin/{name}",
    )


def _engine_error_finding(facts: Facts, error: str, status: int) -> Finding:
    """Return the finding for an error of the Engine; a note if only this container is refused."""
    links = f"{running_info(facts).get('root')}/overlay2/l"
    if re.search(rf"{re.escape(links)}/\w+: no such file", error):
        return failure(
            cause=f"{NO_START}: the storage driver's directory {links} is missing",
            fix=(safe(f"mkdir -p -m 700 {shlex.quote(links)}"),),
        )
    if re.search(r"apparmor_parser.*(not found|no such file)", error):
        return failure(
            cause=f"{NO_START}: AppArmor is on, and apparmor_parser is missing",
            fix=(restarts("apt-get install --reinstall --yes apparmor"),),
        )
    # An authorization plugin, or an Engine that wants an image.
    is_refused = status in (403, 404) or "invalid reference format" in error
    if (is_refused or _PROBE_UNSUITABLE.search(error)) and not _FAULT_OF_NODE.search(error):
        return note(cause="whether containers start is not known: the test container is refused")
    return failure(
        cause=f"{NO_START}: {innermost_error(error)}",
        look=(READ_LOGS,),
        keywords=str(paths.DAEMON_JSON),
    )


# -- Finds images with layers that the storage driver overlay2 cannot mount, by reading its files.
#
# The layer store has a directory for each layer, which names the driver's directory in `cache-id`
# (moby daemon/internal/layer/filestore.go). That has the layer's files in `diff`, the name of a
# symbolic link to them in `link`, and the links of the layers below in `lower`
# (daemon/graphdriver/overlay2/overlay.go).

MAX_LAYERS = 2000
MAX_IMAGES = 1000

# As dockerd logs a container that it could not create (moby daemon/graphdriver/overlay2).
_FAILED_MOUNT = re.compile(r"/overlay2/.*(no such file|invalid argument)")


class MissingPath(TypedDict):
    path: str


class DamagedImage(TypedDict):
    id: str
    tags: list[str]


class ImageDamage(TypedDict):
    """Images that have damaged layers. The keys are part of the format of bundles."""

    missing: list[MissingPath]
    images: list[DamagedImage]


def _find_damage(context: Context) -> list[ImageDamage]:
    if not context.probes.is_root() or not context.is_active(paths.ENGINE_UNIT):
        return []
    info = context.cached(read_engine_info)
    if info.get("driver") != "overlay2":
        return []
    root = info["root"]
    store = f"{root}/image/overlay2"
    missing_by_layer = {}
    for layer in context.probes.glob(f"{store}/layerdb/sha256/*")[:MAX_LAYERS]:
        missing = _missing_path(context, root, layer)
        if missing:
            missing_by_layer[PurePosixPath(layer).name] = missing
    if not missing_by_layer:
        return []

    # The images are read last: the Engine removes an image before its layers.
    tags_by_id = _read_tags(context, store)
    damage_by_layer: dict[str, ImageDamage] = {}  # by the lowest damaged layer of its images
    for path in context.probes.glob(f"{store}/imagedb/content/sha256/*")[:MAX_IMAGES]:
        config = parse_json_object(context.read_text(path))
        chain = _chain_ids(nested_object(config, "rootfs").get("diff_ids") or [])
        layer = next((each for each in chain if each in missing_by_layer), "")
        if layer:
            image_id = f"sha256:{PurePosixPath(path).name}"
            new = ImageDamage(missing=[{"path": missing_by_layer[layer]}], images=[])
            damage = damage_by_layer.setdefault(layer, new)
            damage["images"].append({"id": image_id, "tags": tags_by_id.get(image_id, [])})
    return list(damage_by_layer.values())


def _missing_path(context: Context, root: str, layer: str) -> str:
    """Return what a layer lacks, or ""; `layer` is its directory in the layer store."""
    cache_id = context.read_text(f"{layer}/cache-id").strip()
    if not cache_id.isalnum():  # it is being removed
        return ""
    directory = f"{root}/overlay2/{cache_id}"
    needed = [directory, f"{directory}/diff"]
    if context.exists(f"{layer}/parent"):
        needed.append(f"{directory}/lower")
    for path in needed:
        if not context.exists(path):
            return path
    link_name = context.read_text(f"{directory}/link").strip()
    if not link_name.isalnum():
        return f"{directory}/link"
    link = f"{root}/overlay2/l/{link_name}"
    return "" if context.exists(link) else link


def _chain_ids(diff_ids: list[str]) -> Iterator[str]:
    """Yield the names of an image's layers in the layer store, the lowest first.

    https://github.com/opencontainers/image-spec/blob/main/config.md#layer-chainid
    """
    chain_id = ""
    for diff_id in diff_ids:
        if chain_id:
            chain_id = hashlib.sha256(f"sha256:{chain_id} {diff_id}".encode()).hexdigest()
        else:
            chain_id = str(diff_id).removeprefix("sha256:")
        yield chain_id


def _read_tags(context: Context, store: str) -> dict[str, list[str]]:
    """Return the names of each image, by its id. Of `NAME@sha256:…`, only the name is given."""
    text = context.probes.read(f"{store}/repositories.json", 4_194_304)
    repositories = nested_object(parse_json_object(text), "Repositories")
    tags_by_id: dict[str, list[str]] = {}
    for repository in repositories:
        for name, image_id in sorted(nested_object(repositories, repository).items()):
            tags_by_id.setdefault(image_id, []).append(name.partition("@")[0])
    return tags_by_id


DAMAGED_IMAGES = FactSource("engine.layers", _find_damage, is_slow=True)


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
        "use.start", "use", "a container starts and ends", _check_start, REQUIRES_ENGINE
    ),
    post_startup_check(
        "use.images", "use", "the layers of images are complete", _check_layers, REQUIRES_ENGINE
    ),
)
