"""Reads public stack files, and compares each accepted one with Docker's own reading.

The files are not in this repository. PUBLIC_STACKS lists checkouts, separated by colons, such as
docker/awesome-compose and ethibox/awesome-stacks. With -s, every refusal is printed.
"""

from __future__ import annotations

import os
import re
import subprocess
from collections import Counter
from pathlib import Path

import pytest
import yaml
from nodeagent.laptop.deploy.stack_files import DROPPED_KEYS

from nodeagent.core.errors import SpecError
from tests.lab.standins import docker_client

CHECKOUTS = [Path(each) for each in os.environ.get("PUBLIC_STACKS", "").split(":") if each]
REASONS = (
    *("is not set", "is empty", "has no image", "path on this computer", "cannot bind"),
    *("can write to", "is not defined", "cannot be read", "client refuses"),
)
_DROPPED = re.compile(
    rf"(?m)^(?:(?:name|version):.*\n|( +)(?:{'|'.join(DROPPED_KEYS)}):.*\n(?:\1[ -].*\n)*)"
)


def dockers_reading(file, variables):
    """The dropped keys are cut out of the text, and bash reads `.env`."""
    done = subprocess.run(
        ["bash", "-c", "set -a; [ ! -e .env ] || . ./.env; docker stack config -c -"],
        input=_DROPPED.sub("", file.read_text() + "\n"),
        env={"PATH": os.environ["PATH"], **variables},
        cwd=file.parent,
        capture_output=True,
        text=True,
        check=False,
    )
    return yaml.safe_load(done.stdout)["services"] if done.returncode == 0 else None


def judge(file, variables):
    """Return the problems; without any, the services have to be those of Docker's reading."""
    reference = dockers_reading(file, variables)
    try:
        services = docker_client.read([file], variables).merged["services"]
    except SpecError as error:
        if any("client refuses" in each.message for each in error.problems):
            assert reference is None, file
        return error.problems
    for each in reference.values():
        each.pop("env_file", None)  # its variables are in `environment`
    assert services == reference, file
    return ()


@pytest.mark.parametrize("checkout", CHECKOUTS, ids=lambda path: path.name)
def test_each_file_is_read_as_docker_reads_it_or_is_refused(checkout, tmp_path, monkeypatch):
    docker_client.install(tmp_path)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    files = sorted([*checkout.glob("*/*compose.y*ml"), *checkout.glob("stacks/*.yml")])
    counts: Counter[str] = Counter(files=len(files))
    for file in files:
        problems = judge(file, {})
        print(*problems, sep="\n")
        counts.update({next(r for r in REASONS if r in each.message) for each in problems})
        counts["accepted"] += not problems
        unset = re.findall(r"variable (\w+) is not set", str(problems))
        if unset:
            problems = judge(file, dict.fromkeys(unset, ""))
            print(*(f"then {each}" for each in problems), sep="\n")
            counts["accepted once its variables are set"] += not problems
    print(checkout.name, dict(counts))
    assert counts["accepted"]
