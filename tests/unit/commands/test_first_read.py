"""A command later makes the calls that it has started early; otherwise they are wasted."""

from unittest.mock import Mock

import pytest

from nodeagent.cli import main
from nodeagent.machine.ssh.calls import Call
from nodeagent.machine.ssh.remote_programs import run_nodeagent
from tests.unit.laptop.answering_machines import machines
from tests.unit.laptop.test_diagnose import DIAGNOSE, answer_of

__all__ = ["machines"]


@pytest.mark.parametrize("command", ["status", "diagnose"])
def test_the_first_server_gets_the_same_call_later(command, machines):
    machines.answers[DIAGNOSE] = answer_of({})
    machines.prepare, machines.run_call = Mock(), Mock(wraps=machines.run_call)
    main([command, "demo"])
    login, first_call, *words = machines.prepare.call_args_list[0].args
    later = [call.args for call in machines.run_call.call_args_list]
    assert (login, first_call) in later
    assert (login, Call.of(run_nodeagent, tuple(words))) in later
