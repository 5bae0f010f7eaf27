"""Which snapshots `restore --download` sends, and the commands that it prints instead."""

from __future__ import annotations

import io
import shlex
from dataclasses import replace
from unittest.mock import Mock

import pytest

from nodeagent.agent.operations.restore import download
from nodeagent.agent.operations.restore.restore import RestoreOperation
from nodeagent.agent.operations.restore.volume_plan import RestoreRequest
from nodeagent.cli import make_parser
from nodeagent.commands.restore import parse_subject
from nodeagent.core.errors import RefusedError
from nodeagent.core.quantities import exact_time
from nodeagent.shared.backups.choice import Choice, Selection
from nodeagent.shared.records.volume_records import VolumeBackup, VolumeRestore, WantedVolume
from tests.unit.agent.operations.restore.moving_cluster import KEYS, NODES


@pytest.fixture
def run(cluster, monkeypatch):
    """Return a function that runs a command, and returns the rows that it sends, by name."""
    sent: dict[str, str] = {}

    def find_part(restic, snapshot_id, _path):
        rows = restic.stored[snapshot_id][1]["rows"]
        return Mock(top=Mock(kind="dir"), special_files=(), size=1, rows=rows)

    def send_archive(parts, _output):
        sent.update({name: part.rows for name, part in parts.items()})

    def run(command):
        words = shlex.split(command)[1:]
        typed = make_parser(words).parse_args(words)
        selection = Selection.parse(typed.at, typed.sources or ())
        request = RestoreRequest(*parse_subject(typed.what), "demo", selection, is_plan=typed.plan)
        request = replace(request, download=str(typed.download), path=typed.path)
        host = cluster.hosts[NODES[0]]
        before = host.consul.get(KEYS.prefix)
        sent.clear()
        operation = RestoreOperation(
            cluster.server.spec, host, Mock(), request, cluster.said.append
        )
        operation.download(io.BytesIO())
        assert host.consul.get(KEYS.prefix) == before
        return dict(sent)

    monkeypatch.setattr(download, "find_part", find_part)
    monkeypatch.setattr(download, "send_archive", send_archive)
    cluster.back_up()
    return run


def commands_of_refusal(run, command):
    with pytest.raises(RefusedError) as refusal:
        run(command)
    return [line.strip() for line in str(refusal.value).splitlines() if line.startswith("  nodea")]


def test_the_backups_of_a_restore_are_sent(cluster, run):
    first, at = run("nodeagent restore demo db --download out"), cluster.server.clock.now()
    assert sorted(first) == ["log", "tables"]
    cluster.rounds()
    cluster.back_up()
    assert run("nodeagent restore demo db --download out") != first
    assert run("nodeagent restore demo db --download out --plan") == {}
    earlier = run(f"nodeagent restore demo volume/log --download out --at {exact_time(at)}")
    assert earlier == {"log": first["log"]}
    cluster.may_go_back = True
    cluster.type(f"nodeagent restore demo db --at {exact_time(at)}")
    assert cluster.rows[: len(first["log"].split())] == first["log"].split()


def test_a_volume_is_sent_although_its_node_is_gone(cluster, run):
    cluster.world.machines["worker21"].lose_power()
    cluster.rounds()
    with pytest.raises(RefusedError, match="not a live node"):
        cluster.type("nodeagent restore demo volume/log")
    assert list(run("nodeagent restore demo volume/log --download out")) == ["log"]


def test_an_ambiguous_choice_offers_downloads(cluster, run):
    cluster.back_up()
    for stored in cluster.repositories.values():
        for entry, _ in list(stored.values())[:2]:
            entry["tags"] = [tag.replace("size=1", "size=9000") for tag in entry["tags"]]
    commands = commands_of_refusal(run, "nodeagent restore demo volume/log --download 'my files'")
    assert all("--download 'my files' --at" in each for each in commands)
    assert len({run(each)["log"] for each in commands}) == 2


def test_without_a_backup_from_that_time_only_a_download_is_offered(run):
    [command] = commands_of_refusal(run, "nodeagent restore demo db --download out --at 2001-01-01")
    assert "--node" not in command
    assert sorted(run(command)) == ["log", "tables"]


def test_a_path_needs_a_single_volume(run):
    commands = commands_of_refusal(run, "nodeagent restore demo db --download out --path /a/./b/")
    assert commands == [
        f"nodeagent restore demo volume/{name} --download out --path a/b"
        for name in ("log", "tables")
    ]
    assert list(run(commands[0])) == ["b"]


def test_volumes_of_the_same_name_go_into_separate_directories():
    choices = []
    for name, node in (("/a/data", "one"), ("data", "one"), ("data", "two")):
        backup = VolumeBackup(name, f"{node}-{'0' * 16}", "id", 1, 1, "consistent")
        choices.append(Choice(VolumeRestore("", 1, (WantedVolume(name, {}, backup=backup),), ())))
    request = RestoreRequest("", "shop", "demo", download="out")
    with pytest.raises(RefusedError) as refusal:
        download.send(request, choices, Mock(), print, io.BytesIO())
    assert str(refusal.value).splitlines()[1:] == [
        "  nodeagent restore demo volume//a/data --download out/one/a",
        "  nodeagent restore demo volume/data --download out/one --from one",
        "  nodeagent restore demo volume/data --download out/two --from two",
    ]
