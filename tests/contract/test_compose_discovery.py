"""Without files, we read the same ones as `docker-compose config`, and get the same name."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest

from nodeagent.laptop.deploy.read.discovery import find_files
from nodeagent.laptop.deploy.read.files import read_project
from tests.lab.rig import conda

pytestmark = pytest.mark.full  # `make test` fetches nothing from conda-forge

DEFAULTS = ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"]
OVERRIDES = [
    f"{it}.override.{end}" for it in ("compose", "docker-compose") for end in ("yml", "yaml")
]
ENV_FILES = {".env": "A=root", "sub/.env": "A=sub\nB=sub", "e1": "A=1\nB=1", "e2": "A=2"}
FILES = ["compose.yaml", "compose.override.yaml", "a.yml", "b.yml", "sub/c.yml"]

#: The Compose files, other env files, the shell's variables, and the working directory.
CASES = {
    **{f"{DEFAULTS[n]} comes first": (DEFAULTS[n:] + OVERRIDES[n:], {}, {}, ".") for n in range(4)},
    "an override of another name": (["compose.yaml", OVERRIDES[3]], {}, {}, "."),
    "a parent, with both .env files": (FILES, {".env": "A=root\nB=root"}, {}, "sub"),
    "a parent's .env has the rest": (FILES, {"sub/.env": "B=sub"}, {}, "sub"),
    "the nearest directory": ([*FILES, "sub/docker-compose.yml"], {}, {}, "sub"),
    "COMPOSE_FILE": (FILES, {}, {"COMPOSE_FILE": "b.yml:a.yml"}, "."),
    "a separator": (FILES, {}, {"COMPOSE_FILE": "a.yml,b.yml", "COMPOSE_PATH_SEPARATOR": ","}, "."),
    "both in .env": (
        FILES,
        {".env": "COMPOSE_FILE=a.yml;b.yml\nCOMPOSE_PATH_SEPARATOR=;"},
        {},
        ".",
    ),
    "the shell before .env": (
        FILES,
        {".env": "COMPOSE_FILE=a.yml"},
        {"COMPOSE_FILE": "b.yml"},
        ".",
    ),
    "a file in a subdirectory": (FILES, {}, {"COMPOSE_FILE": "sub/c.yml"}, "."),
    "not COMPOSE_FILE of a parent": (FILES, {".env": "COMPOSE_FILE=a.yml"}, {}, "sub"),
    "a parent's name": (FILES, {".env": "COMPOSE_PROJECT_NAME=other"}, {}, "sub"),
    "COMPOSE_ENV_FILES": (FILES, {}, {"COMPOSE_ENV_FILES": "e1,e2"}, "."),
    "not from .env": (FILES, {".env": "COMPOSE_ENV_FILES=e1"}, {}, "."),
    "COMPOSE_FILE in those": (
        FILES,
        {"e2": "COMPOSE_FILE=b.yml"},
        {"COMPOSE_ENV_FILES": "e2"},
        ".",
    ),
    "COMPOSE_PROFILES": (FILES, {}, {"COMPOSE_PROFILES": "x,tools"}, "."),
    "profiles in .env": (FILES, {".env": "COMPOSE_PROFILES=tools"}, {}, "."),
}


@pytest.mark.parametrize("case", CASES)
def test_the_files_are_those_that_compose_finds(case, tmp_path, monkeypatch):
    names, env_files, shell, directory = CASES[case]
    texts = {name: compose_file(name) for name in names} | ENV_FILES | env_files
    (tmp_path / "shop/sub").mkdir(parents=True)
    for name, text in texts.items():
        Path(tmp_path, "shop", name).write_text(text)
    monkeypatch.chdir(tmp_path / "shop" / directory)
    command = [conda.compose(), "config", "--format=json"]
    theirs = json.loads(subprocess.check_output(command, env=shell, timeout=60))

    found = find_files(shell)
    files = [*found.files, *filter(None, [found.override])]
    ours = read_project(files, shell, env_files=found.env_files).model
    assert summary(ours) == summary(theirs)


def compose_file(name: str) -> str:
    """Its services show whether it was read, whether it was the last, and the variables."""
    own = {"image": "a", "environment": {"FILE": name, "VALUES": "${A:-} ${B:-}"}}
    services = {name.replace("/", "-"): own, "last": own, "tool": own | {"profiles": ["tools"]}}
    return json.dumps({"services": services})


def summary(model):
    return model["name"], {key: each["environment"] for key, each in model["services"].items()}
