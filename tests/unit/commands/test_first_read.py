"""The call that a command starts early is one that it makes later; otherwise it is wasted."""

from unittest.mock import Mock

import pytest

from nodeagent.cli import main
from tests.unit.laptop.answering_machines import machines
from tests.unit.laptop.test_diagnose import DIAGNOSE, answer_of

__all__ = ["machines"]


@pytest.mark.parametrize("command", ["status", "diagnose"])
def test_the_first_server_gets_the_same_call_later(command, machines):
    machines.answers[DIAGNOSE] = answer_of({})
    machines.prepare, machines.run_call = Mock(), Mock(wraps=machines.run_call)
    main([command, "demo"])
    early = machines.prepare.call_args_list[0].args
    assert early in [call.args for call in machines.run_call.call_args_list]
