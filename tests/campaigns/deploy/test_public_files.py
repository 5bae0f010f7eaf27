"""Translates public and generated Compose files, with Docker's client as the reference.

The public files are not in this repository. PUBLIC_STACKS lists checkouts, separated by colons,
such as docker/awesome-compose, ethibox/awesome-stacks and Haxxnet/Compose-Examples. With -s, the
counts and every remaining refusal are printed.
"""

from __future__ import annotations

import json
import os
import re
import shutil
from collections import Counter
from pathlib import Path

import pytest

from nodeagent.core.errors import SpecError
from nodeagent.laptop.deploy.read.files import read_project
from nodeagent.laptop.deploy.translate.fixes import override_file
from nodeagent.laptop.deploy.translate.stack import examine, translate
from nodeagent.shared.volumes.mounts import SharedStorage
from tests.lab.rig import conda
from tests.lab.scenarios import stack_specs
from tests.lab.scenarios.compose_files import public_checkouts, public_files
from tests.lab.standins.recording_engine import ClientRefuses, created_by

STACK = "app"
#: The client keeps the quotes and comments of an env file, and does not expand nested variables.
_MISREAD_VARIABLES = re.compile(r"env_file|\$\{[^}]*\$\{")
_MISSING_FILE = re.compile(r"(\S+?):? (?:does not exist|cannot be read: No such)")
#: Why a file may remain refused with its override: it would not work in a Swarm, or be unsafe.
CAUSES = {
    "a container's network": "cannot share another container's network",
    "privileged": "no privileged tasks",
    "a fixed address": "chooses the addresses",
    "WebAssembly": "platform must be|default runtime",
    "a port of the nodes": "the nodes need port",
    "a file that is written": "a volume cannot be one file",
    "overlapping directories": "shares files with|which is a volume",
    "a large or empty file that is written": "mount it read-only",
    "a home directory": r"~/\S+ is a path on this computer",
}

each_checkout = pytest.mark.parametrize("checkout", public_checkouts(), ids=lambda path: path.name)


def read(paths, variables):
    return read_project(paths, variables, name=STACK)


def problems_of(paths, variables):
    """Return what `deploy` refuses in a cluster whose volumes are all local."""
    try:
        specs = translate(read(paths, variables))
    except SpecError as error:
        return list(error.problems)
    return list(specs.two_writers(SharedStorage(tuple(specs.external_volumes), ("/",))))


def variables_for(file: Path) -> dict[str, str]:
    """Set each variable that the file needs: empty as in Compose, or else to a plausible value."""
    variables = {"HOME": "/home/user", "PWD": str(file.parent)}
    unset = dict.fromkeys(re.findall(r"variable (\w+) is", str(problems_of([file], variables))), "")
    if not problems_of([file], variables | unset):
        return variables | unset
    for number, name in enumerate(unset):
        is_path = re.search(r"PATH|DIR|LOCATION|STORAGE|ROOT$|FOLDER", name)
        variables[name] = f"/srv/{name.lower()}" if is_path else str(2000 + number)
    return variables


def supply_files(problems, directory: Path) -> bool:
    """Create the env files, secrets and configuration files that the user has to write."""
    paths = []
    for each in problems:
        if found := _MISSING_FILE.match(each.message):
            is_directory = each.hint.startswith("create it, or remove")
            paths.append((directory / found[1]).resolve() / ("file" * is_directory))
    inside = [path for path in paths if directory in path.parents]
    for path in inside:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("# written by the user\n")
    return bool(inside)


def cause_of(problem) -> str:
    causes = [name for name, pattern in CAUSES.items() if re.search(pattern, str(problem))]
    assert causes, problem
    return causes[0]


def outcome(file: Path, counts: Counter[str]) -> str:
    variables = variables_for(file)
    needs_input = len(variables) > 2
    try:
        project = read([file], variables)
    except SpecError as error:
        print(error)
        return "unreadable"
    if any("has no image" in each.message for each in examine(project)[1].problems):
        return "without images"
    counts["with images"] += 1
    needs_input |= supply_files(problems_of([file], variables), file.parent)
    paths, project = [file], read([file], variables)
    if examine(project)[1].fixable:
        paths.append(file.with_name("printed-fixes.yaml"))
        paths[1].write_text(override_file(project))
    if problems := problems_of(paths, variables):
        print(*problems, sep="\n")
        counts.update({f"refused for {cause_of(each)}" for each in problems})
        return "refused"
    services = translate(read(paths, variables)).services
    if any(volume.has_files for each in services for volume in each.local_volumes):
        counts.update(["refused for a writable directory with files"])
        return "refused"
    counts["accepted, but needs variables or files from the user"] += needs_input
    counts["accepted, and the override removes a key"] += "!reset null" in paths[-1].read_text()
    return "accepted with the override" if paths[1:] else "accepted as it is"


@each_checkout
def test_most_files_with_images_are_accepted_with_the_printed_override(checkout, tmp_path):
    copy = shutil.copytree(checkout, tmp_path / "copy", ignore=shutil.ignore_patterns(".git"))
    counts = Counter(files=len(public_files(copy)))
    for file in public_files(copy):
        counts[outcome(file, counts)] += 1
    print(checkout.name, json.dumps(counts, indent=2, sort_keys=True))
    assert counts["refused"] < counts["with images"] / 2


@each_checkout
def test_the_specs_are_those_that_dockers_client_sends(checkout, monkeypatch):
    compared = 0
    for file in public_files(checkout):
        monkeypatch.chdir(file.parent)
        variables = variables_for(file)
        try:
            project = read_project([file], variables, name=STACK, env_files=[Path(os.devnull)])
            sent = created_by(conda.docker_client(), STACK, [file], variables)
        except (SpecError, ClientRefuses):
            continue
        if not project.problems:
            found = stack_specs.differences(project, sent)
            if _MISREAD_VARIABLES.search(file.read_text()):
                found = [line for line in found if ".ContainerSpec.Env" not in line]
            assert found == [], file
            compared += 1
    print(checkout.name, f"{compared} files have the same specs")
    assert compared


@pytest.mark.parametrize("seed", range(3, 200))
def test_the_specs_of_a_generated_file_are_those_that_dockers_client_sends(seed, tmp_path):
    assert stack_specs.compare(stack_specs.generate(seed), tmp_path) == []
