"""The values in cluster.yaml. The keys come from the spec's table, so new keys are covered."""

from __future__ import annotations

import dataclasses
import json
from pathlib import Path

import pytest
import yaml

from nodeagent.agent.converge.changes import RenameOutsideSandbox
from nodeagent.core import paths
from nodeagent.core.errors import Secret, SpecError
from nodeagent.laptop import user_data
from nodeagent.spec import spec
from nodeagent.spec.keys import Cluster
from nodeagent.spec.spec import NodeSpec, Spec
from tests.unit.clusters.native import cycle
from tests.unit.fakes import World, make_spec
from tests.unit.users_text.texts import START, is_plain, split_by_a_shell, strings_in, texts

DIGEST = "0" * 64
BASE = {"cluster": "demo", "servers": 1, "address": "10.10.0.0/16", "join": ["10.10.0.11"]}
#: What a value may have to begin with.
PREFIXES = ("", "/", "https://example.com/", "s3:", "provider=aws key=", "a=")
#: Keys that are refused without another one.
COMPANIONS = {
    "consul.archive": {"sha256": DIGEST},
    "swarm.archive": {"sha256": DIGEST},
    "restore.archive": {"sha256": DIGEST},
    "agent.index": {"package": "nodeagent"},
}
#: The keys that take such texts. All others refuse them.
FREE_TEXT = {
    *COMPANIONS,
    "join",
    "engine.options",
    "reaper.evidence",
    "backups.before",
    "backups.send",
    "backups.volumes.repository",
    "restore.sources",
    "agent.url",
}


def keys_of(section=Cluster, prefix=""):
    for field in dataclasses.fields(section):
        if isinstance(kind := field.metadata["kind"], type):
            yield from keys_of(kind, f"{prefix}{field.name}.")
        else:
            yield prefix + field.name, kind


KINDS = dict(keys_of())


def values_with(text, kind):
    if kind.schema.get("type") == "object":
        return [{"a": text}, {"log-opts": {"tag": text}}, {"data-root": f"/{text}"}]
    return [prefix + text for prefix in PREFIXES]


def accepted(key):
    """Yield the texts that a key accepts, each with its cluster."""
    *sections, name = key.split(".")
    for text in texts(key, 30):
        for value in values_with(text, KINDS[key]):
            if KINDS[key].error_hint(value) is not None:
                continue
            settings = {name: value, **COMPANIONS.get(key, {})}
            for section in reversed(sections):
                settings = {section: settings}
            try:
                yield text, spec.parse(json.dumps(BASE | settings), "cluster.yaml", Cluster)
            except SpecError:
                continue


def occurrences(text, data):
    """Return the strings that have the text, and fail if one has changed it."""
    found = [each for each in strings_in(data) if START in each]
    assert all(each.endswith(text) for each in found), (text, found)
    return found


@pytest.mark.parametrize("key", KINDS)
def test_a_setting_is_refused_or_reaches_the_node_unchanged(key, monkeypatch):
    monkeypatch.setattr(user_data, "read_data_file", lambda _name: "import sys\npass\n")
    cases = [(text, cluster) for text, cluster in accepted(key) if not is_plain(text)]
    assert bool(cases) == (key in FREE_TEXT)
    for text, cluster in cases[:8]:
        document = user_data.render(cluster, "server", Secret("{}"))
        staged = {
            Path(each["path"]).name: each["content"]
            for each in yaml.safe_load(document)["write_files"]
        }
        node, config = staged.pop("node.yaml"), staged.pop("bootstrap.json")
        assert occurrences(text, [yaml.safe_load(node), json.loads(config)])
        assert START not in "".join(staged.values()), "it is in a script"
        check_node(text, NodeSpec(spec.parse(node, "node.yaml", Spec)))


def check_node(text, node_spec):
    """Run the agent. Only JSON may contain the text: units and nftables have their own syntax."""
    machine = World().machine(node_spec, "10.10.0.11")
    for _ in range(3):
        cycle(machine)
    assert machine.files.exists(paths.DAEMON_JSON)
    for path, content in machine.files.texts.items():
        if START in content:
            assert content[0] == "{", path
            occurrences(text, json.loads(content))
    occurrences(text, [list(command) for command in machine.systemd.executed])
    assert START not in repr((machine.network.guard_rules, machine.network.dns_rules))


def test_join_cannot_be_a_template():
    """Consul expands templates in `retry_join`, and then splits the result at its spaces."""
    joined = [text for text, _ in accepted("join")]
    assert joined
    assert not any("{{" in text for text in joined)


def test_a_path_in_a_transient_unit_is_not_expanded():
    """systemd replaces variables in a command's words, and `$$` with `$`: systemd.service(5)."""
    machine = World().machine(make_spec(), "10.10.0.11")
    for text in texts("data-root"):
        machine.files.write(Path(text), "", 0o600)
        RenameOutsideSandbox(Path(text), Path("/old"), "").apply(machine.host)
        word = machine.systemd.executed[-1][-2]
        assert "$" not in word.replace("$$", "")
        assert word.replace("$$", "$") == text


def test_the_command_that_computes_a_digest_has_the_path():
    for text in texts("archive"):
        with pytest.raises(SpecError) as raised:
            spec.parse(json.dumps(BASE | {"consul": {"archive": f"/{text}"}}), "file", Cluster)
        if (hint := raised.value.problems[0].hint).startswith("sha256sum"):
            assert split_by_a_shell(hint) == ["sha256sum", f"/{text}"]
