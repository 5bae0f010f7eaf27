"""The names, paths and values in a stack file."""

from __future__ import annotations

import json
import re

import pytest

from nodeagent.core.errors import RefusedError, SpecError, UsageError
from nodeagent.diagnose.advice import move_away_command
from nodeagent.shared.findings import Facts
from tests.unit.laptop.deploy.simulated_swarm import SimulatedSwarm
from tests.unit.laptop.deploy.stacks import stack_of
from tests.unit.users_text.texts import split_by_a_shell, strings_in, texts

ESCAPE = '{{"{{"}}'


def expanded_by_a_swarm(text):
    """A stand-in that knows only our escape. The campaign `deploy` sends it to a real Swarm."""
    assert "{{" not in text.replace(ESCAPE, "")
    return text.replace(ESCAPE, "{{")


def mount(**keys):
    return {"volumes": [{"type": "volume", "source": "v", "target": "/v"} | keys]}


#: The service's keys, the file's other keys, and whether a Swarm expands templates there.
SLOTS = {
    "variable": lambda t: ({"environment": {"A": t}}, {}, True),
    "hostname": lambda t: ({"hostname": t}, {}, True),
    "command": lambda t: ({"command": ["echo", t]}, {}, False),
    "health check": lambda t: ({"healthcheck": {"test": ["CMD", "test", t]}}, {}, False),
    "label": lambda t: ({"labels": {"a": t}}, {}, False),
    "service label": lambda t: ({"deploy": {"labels": {"a": t}}}, {}, False),
    "working_dir": lambda t: ({"working_dir": f"/{t}"}, {}, False),
    "log option": lambda t: ({"logging": {"driver": "local", "options": {"a": t}}}, {}, False),
    "bind source": lambda t: (mount(type="bind", source=f"/srv/{t}"), {}, True),
    "target": lambda t: (mount(target=f"/{t}"), {}, True),
    "tmpfs": lambda t: ({"tmpfs": [f"/{t}"]}, {}, True),
    "volume": lambda t: (mount(), {"volumes": {"v": {"external": True, "name": t}}}, True),
    "volume label": lambda t: (mount(), {"volumes": {"v": {"labels": {"a": t}}}}, True),
    "driver option": lambda t: (mount(), {"volumes": {"v": {"driver_opts": {"o": t}}}}, True),
    "secret's target": lambda t: (
        {"secrets": [{"source": "s", "target": f"/run/{t}"}]},
        {"secrets": {"s": {"external": True}}},
        False,
    ),
}


@pytest.mark.parametrize("slot", SLOTS)
def test_a_value_is_refused_or_arrives_unchanged(slot):
    arrived = 0
    for text in texts(slot):
        keys, top, is_expanded = SLOTS[slot](text.replace("$", "$$"))
        try:
            stack = stack_of("shop", {"services": {"web": {"image": "web:1", **keys}}, **top})
        except SpecError:
            continue
        [sent] = [s for s in strings_in(stack.services[0].spec) if re.search("x.*y$", s, re.DOTALL)]
        assert (expanded_by_a_swarm(sent) if is_expanded else sent).endswith(text)
        arrived += 1
    assert arrived >= 10


@pytest.mark.parametrize("section", ["networks", "secrets", "configs"])
def test_the_command_that_creates_an_external_object_has_its_name(section):
    printed = 0
    for text in texts(section, 20):
        external = {"it": {"external": True, "name": text.replace("$", "$$")}}
        content = {"services": {"web": {"image": "web:1", section: ["it"]}}, section: external}
        with pytest.raises((SpecError, UsageError, RefusedError)) as raised:
            SimulatedSwarm().deploy(json.dumps(content))
        for command in re.findall(r"^ *(nodeagent ssh .*?)(?: < FILE)?$", str(raised.value), re.M):
            assert text in split_by_a_shell(command)
            printed += 1
    assert printed >= 10


def test_a_path_on_a_node_stays_one_word():
    for text in texts("paths"):
        moved = split_by_a_shell(move_away_command(Facts({}, {}), f"/{text}").command)
        assert moved == ["mv", "-nT", f"/{text}", f"/{text}.0"]
