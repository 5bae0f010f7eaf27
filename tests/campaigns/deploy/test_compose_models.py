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
#: In a chain of three services that extend each other, Compose 5.5.1 breaks its own rules.
KNOWN_DIFFERENCES = {
    342: "the last service repeats a sysctl of the first one, and gets that of the second",
    392: "the same with a config",
    406: "the second service's mount wins, because its target ends with a slash",
    486: "the second service is in another file, and resets `required: false` of the first",
}


def with_all_variables(file):
    example = Example([file], {"HOME": "/home/me", "PWD": str(file.parent)})
    project = example.read()
    for name in re.findall(r"variable (\w+) is", str(project.problems)):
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
    different = {seed: found for seed, found in differences.items() if found}
    print(f"{len(SEEDS)} seeds, and these differ: {list(different)}")
    assert not {seed: different[seed] for seed in different if seed not in KNOWN_DIFFERENCES}
