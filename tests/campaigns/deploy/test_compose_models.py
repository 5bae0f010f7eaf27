"""Compares our model with that of `docker-compose config`, for public and for seeded files.

The public files are not in this repository. PUBLIC_STACKS lists checkouts, separated by colons:
docker/awesome-compose, ethibox/awesome-stacks and Haxxnet/Compose-Examples. -s prints the counts.
"""

from __future__ import annotations

import re

import pytest

from tests.lab.scenarios.compose_files import (
    ComposeRefuses,
    Example,
    differences_from_compose,
    generate,
    public_checkouts,
    public_files,
)

SEEDS = range(15, 515)  # the gate has the first ones


def with_all_variables(file):
    example = Example([file], {"HOME": "/home/me", "PWD": str(file.parent)})
    project = example.read()
    for name in re.findall(r"variable (\w+) is", str([project.problems, project.warnings])):
        example.environment[name] = "/srv/" if "PATH" in name else "1"
    return example


@pytest.mark.parametrize("checkout", public_checkouts(), ids=lambda path: path.name)
def test_public_files_give_composes_model(checkout):
    files = public_files(checkout)
    differences, refused = {}, 0
    for file in files:
        try:
            differences[file] = differences_from_compose(with_all_variables(file))
        except ComposeRefuses as error:
            refused += 1
            print(f"Compose refuses {file}: {error}")
    different = {file: found for file, found in differences.items() if found}
    print(
        f"{checkout.name}: {len(files)} files, {len(different)} differ, Compose refuses {refused}"
    )
    assert differences
    assert not different


def test_seeded_files_give_composes_model(tmp_path):
    differences = {
        seed: differences_from_compose(generate(seed, tmp_path / str(seed))) for seed in SEEDS
    }
    assert not {seed: found for seed, found in differences.items() if found}
