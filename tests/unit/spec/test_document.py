"""Each way in which a user's file is read refuses one that is past a limit, and stops there."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from nodeagent.core import file_limits
from nodeagent.core.errors import HostError, NodeagentError, SpecError
from nodeagent.laptop import user_data
from nodeagent.laptop.directory.directory import ClusterYaml
from nodeagent.laptop.machines import machine_list
from nodeagent.machine.linux import files
from nodeagent.machine.pki.local_pki import LocalPki
from nodeagent.spec import cluster_secrets, daemon_json, document, spec

Read = Callable[[str], object]


def merged(text: str) -> None:
    user_data.check_own(f"#cloud-config\n{text}", "own.yaml")


def tenfold(first: str, template: str) -> str:
    """Return six anchors, each of which has ten aliases of the one before."""
    lines = [f"a0: &a0 {first}"]
    for number in range(5):
        aliases = ", ".join([f"*a{number}"] * 10)
        lines.append(f"a{number + 1}: &a{number + 1} {template.replace('ALIASES', aliases)}")
    return "\n".join(lines)


YAML_READERS: dict[str, Read] = {
    "cluster.yaml": lambda text: ClusterYaml(Path("cluster.yaml"), text).content,
    "cloud-config": merged,
    "user-data": user_data.parse_files,
    "machines": machine_list.parse_lines,
}
YAML_TEXTS = {
    "aliases": (tenfold("[x]", "[ALIASES]"), "50000 values with its aliases"),
    "merge keys": (tenfold("{k: v}", "{<<: [ALIASES]}"), "50000 values with its aliases"),
    "aliases of a long text": (f"a: &a {'x' * 9000}\nb: [{'*a,' * 120}]", "1000000 characters"),
    "an alias in itself": ("a: &a [*a]", "50 levels of nesting with its aliases"),
    "brackets": ("a: " + "[" * 400 + "]" * 400, r"50 levels of nesting[;( ]+check"),
    "comments": ("a: b\n#" + "x" * 1_000_000, r"\d+ bytes"),
}


@pytest.mark.parametrize("reader", YAML_READERS)
@pytest.mark.parametrize("case", YAML_TEXTS)
def test_yaml_past_a_limit_is_refused(reader: str, case: str) -> None:
    text, excess = YAML_TEXTS[case]
    with pytest.raises(NodeagentError, match=f"has more than {excess}") as raised:
        YAML_READERS[reader](text)
    assert "\n" not in str(raised.value)


TINY_VALUES = "1," * file_limits.MAX_VALUES + "1"
OTHER_TEXTS: dict[str, tuple[Read, str, str]] = {
    "JSON": (machine_list.parse_lines, f'{{"a": [{TINY_VALUES}]}}', "200000 values"),
    "Terraform": (machine_list.parse_lines, f"a = [{TINY_VALUES}]", "200000 values"),
    "CSV": (machine_list.parse_lines, ("a" + "," * 2000 + "\n") * 101, "200000 values"),
    "a group's variables": (
        machine_list.parse_lines,
        "[a]\nn[1:1999]\n[a:vars]\n" + "".join(f"private{n}=x\n" for n in range(100)),
        "200000 values",
    ),
    "addresses": (
        machine_list.parse_lines,
        json.dumps({"name": "a", "ip": "192.0.2.1", "ips": ["10.0.0.1"] * 100}),
        "100 addresses",
    ),
    "daemon.json": (daemon_json.parse, "{}" + " " * 1_000_000, "1000000 bytes"),
    "secrets.json": (
        lambda text: cluster_secrets.parse(text, "secrets.json", "server", LocalPki()),
        "{}" + " " * 1_000_000,
        "1000000 bytes",
    ),
}


@pytest.mark.parametrize("case", OTHER_TEXTS)
def test_another_format_past_a_limit_is_refused(case: str) -> None:
    read, text, excess = OTHER_TEXTS[case]
    with pytest.raises((NodeagentError, document.LimitError), match=f"more than {excess}"):
        read(text)


def test_yaml_is_read_no_further_than_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    scalars = []

    class CountingLoader(document.Loader):
        def compose_scalar_node(self, anchor: Any) -> Any:
            scalars.append(anchor)
            return super().compose_scalar_node(anchor)

    monkeypatch.setattr(document, "MAX_YAML_VALUES", 100)
    with pytest.raises(SpecError, match="more than 100 values"):
        document.compose("- 1\n" * 1000, loader=CountingLoader)
    assert len(scalars) == 99  # the list is a value, too


@pytest.mark.parametrize(
    ("read", "text"),
    [
        (merged, "a: 0x" + "f" * 9000),
        (merged, 'a: "\\U99999999"'),
        (lambda text: spec.parse(text, "node.yaml", spec.Spec), 'cluster: "\\U99999999"'),
    ],
    ids=["a long number", "no character", "no character in a spec"],
)
def test_a_value_that_python_cannot_have_is_refused(read: Read, text: str) -> None:
    with pytest.raises(SpecError, match="put it in"):
        read(text)


def test_a_file_without_an_end_is_not_read_whole() -> None:
    with pytest.raises(HostError, match="it has more than 67108864 bytes"):
        files.LocalFiles().read(Path("/dev/zero"))


def test_ordinary_aliases_and_merge_keys_are_read() -> None:
    text = "base: &base {shell: /bin/bash}\nusers: [{<<: *base, name: a}]"
    assert user_data.load_yaml(text)["users"] == [{"shell": "/bin/bash", "name": "a"}]
