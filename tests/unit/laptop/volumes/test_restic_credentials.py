"""restic.env gives the nodes the same values as the manual's recipe gives restic alone."""

from __future__ import annotations

import random
import subprocess

import pytest

from nodeagent.core.errors import SpecError
from nodeagent.laptop.volumes.restic_credentials import _stored_variables
from nodeagent.shared.backups.storage import load_variables
from tests.lab.rig import pages

PIECES = [*"aé \t'\"$\\#~:=`*", "$word", " #", "{{"]


def on_a_node(file):
    return {name: each.reveal() for name, each in load_variables(_stored_variables(file)).items()}


@pytest.fixture
def file(tmp_path):
    (tmp_path / "demo").mkdir()
    return tmp_path / "demo/restic.env"


def test_it_is_read_like_any_env_file(file):
    file.write_bytes(b"\xef\xbb\xbf# S3\r\nexport A='pa$word'\r\n\r\nB=a+b/c=  # old\r\nC=\r\n")
    assert on_a_node(file) == {"A": "pa$word", "B": "a+b/c=", "C": ""}


@pytest.mark.parametrize("line", ["hunter2", "RESTIC_PASSWORD=hunter2", "B=pa$hunter2"])
def test_a_refusal_does_not_show_the_value(file, line):
    file.write_text(f"A=1\n{line}\n")
    with pytest.raises(SpecError, match=r"restic.env:2: (?!.*hunter2)"):
        on_a_node(file)


def test_a_value_is_refused_or_the_same_as_with_restic_alone(file):
    rng, lines = random.Random(1), []
    for number in range(1500):
        quote = rng.choice(["", "'", '"'])
        value = "".join(rng.choices(PIECES, k=rng.randint(0, 4)))
        line = f"V{number}={quote}{value}{quote}{rng.choice(['', ' ', ' # note'])}\r\n"
        file.write_text(line)
        try:
            on_a_node(file)
        except SpecError:
            continue
        lines.append(line)
    assert 300 < len(lines) < 1200
    file.write_text("".join(lines))
    recipe = pages.printed("restore.md", "demo/restic.env").splitlines()[0]
    for shell in ("sh", "bash"):
        output = subprocess.check_output([shell, "-c", f"{recipe}; env -0"], cwd=file.parents[1])
        alone = dict(each.split("=", 1) for each in output.decode().split("\0") if each)
        assert on_a_node(file).items() <= alone.items()
