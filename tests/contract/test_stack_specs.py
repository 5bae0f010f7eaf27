"""Our specs equal those that Docker's client sends for the same file."""

from __future__ import annotations

import pytest

from tests.lab.scenarios import stack_specs


def test_every_key_is_sent_as_dockers_client_sends_it(tmp_path):
    assert stack_specs.compare(stack_specs.EVERY_KEY, tmp_path) == []


@pytest.mark.parametrize("seed", range(3))
def test_defaults_are_those_of_dockers_client(seed, tmp_path):
    assert stack_specs.compare(stack_specs.generate(seed), tmp_path) == []
