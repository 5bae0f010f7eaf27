"""What an explanation says of the things that a task needs: on its node, and in the Swarm."""

from __future__ import annotations

import subprocess
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from nodeagent.agent.features.service_failures.records import (
    MAX_EXAMINED,
    LocalVolume,
    MountSource,
    NodeReports,
    PortHolder,
    options_text,
)
from nodeagent.core import json_records
from nodeagent.machine.linux.files import LocalFiles
from nodeagent.machine.model import FileStatus, JsonObject
from nodeagent.machine.swarm.services import SwarmService
from tests.unit.diagnose.services.failed_task.test_choose_explanation import (
    EXIT_1,
    NFS,
    RUNC,
    UNHEALTHY,
    bind,
    explain,
    report,
)

STATUS = FileStatus(mode=0o40750, uid=0, gid=4, used_space_percent=100, used_inodes_percent=1)
SOURCE = MountSource(source="/srv/a", path="/srv/a", status=STATUS)


@pytest.mark.parametrize(
    ("holder", "words"),
    [
        (PortHolder(port=80, container="old"), "the container old"),
        (PortHolder(port=80, container="a.1.x", service="a"), "a task of the service a"),
        (PortHolder(port=80, unit="a.service", programs="nginx"), "a.service, which runs nginx"),
    ],
)
def test_the_holder_of_a_port_is_named(holder: PortHolder, words: str) -> None:
    error = "listen tcp4 0.0.0.0:80: bind: address already in use"
    found = explain(error, report=report(port_holders=(holder,)))
    assert found.cause == f"port 80 is taken on w1 by {words}"


@pytest.mark.parametrize(
    ("options", "is_outdated", "has_fix"),
    [
        ({"device": ":/x", "o": "addr=a,password=1"}, True, True),
        ({}, True, False),
        ({"device": ":/y", "o": "addr=a,password=1"}, False, False),
    ],
)
def test_an_outdated_volume_is_removed_only_if_it_has_no_data(
    options: JsonObject, is_outdated: bool, has_fix: bool
) -> None:
    driver = {"Options": {"device": ":/y", "o": "addr=a,password=1"}}
    mount = {"Type": "volume", "Source": "v", "VolumeOptions": {"DriverConfig": driver}}
    volume = LocalVolume(name="v", options=options_text(options), has_device=bool(options))
    found = explain(NFS, container={"Mounts": [mount]}, report=report(volumes=(volume,)))
    assert (found.kind == "volume-outdated", bool(found.fix)) == (is_outdated, has_fix)
    assert "password" not in found.cause


@pytest.mark.parametrize(
    ("node", "options", "is_removed"),
    [("w1", '{"device":":/x"}', True), ("w2", '{"device":":/x"}', False), ("w1", "null", False)],
    ids=["its-node", "another-node", "no-device"],
)
def test_the_removal_of_a_volume_checks_where_it_runs(
    node: str, options: str, is_removed: bool
) -> None:
    driver = {"Options": {"device": ":/y"}}
    mount = {"Type": "volume", "Source": "v", "VolumeOptions": {"DriverConfig": driver}}
    volume = LocalVolume(name="v", options="device=:/x", has_device=True)
    [fix] = explain(NFS, container={"Mounts": [mount]}, report=report(volumes=(volume,))).fix
    docker = f"""docker() {{ case "$1 $2" in
        info*) echo {node};; "volume inspect") echo '{options}';; "volume rm") echo removed;;
    esac; }}"""
    done = subprocess.run(["sh", "-c", f"{docker}\n{fix}"], capture_output=True, check=False)
    assert (b"removed" in done.stdout) == is_removed


def test_no_text_of_a_workers_report_is_in_a_command_for_another_machine() -> None:
    texts = dict.fromkeys(("pull_error", "program", "user", "working_directory"), "forged")
    forged = report(
        **texts,
        health_exit_code=1,
        health_output="sh: forged: not found",
        port_holders=(PortHolder(port=80, container="forged", service="forged"),),
        volumes=(LocalVolume(name="forged", options="forged", has_device=True),),
    )
    node = {"Description": {"Hostname": "w1"}, "Spec": {"Role": "worker"}}
    for error in (UNHEALTHY, EXIT_1, NFS, "No such image", "bind: address already in use"):
        found = explain(error, report=forged, node=node)
        elsewhere = [
            each for each in map(str, (*found.fix, *found.look)) if not each.endswith("# on w1")
        ]
        assert "forged" not in str(elsewhere)
        assert found.evidence[-1].endswith("what the worker w1 reports")


@pytest.mark.parametrize(
    ("error", "line", "words"),
    [
        (EXIT_1, "touch: /data/x: Permission denied", "directory with owner 0:4 and mode 0750"),
        (EXIT_1, "cp: write error: No space left on device", "/srv/a on w1 is 100% full"),
        (f'{RUNC}exec: "/data/run": no such file', "", "/srv/a hides what the image has at /data"),
        (EXIT_1, "cat: /run/secrets/k: Permission denied", "mode 0400, so the program's user 7"),
    ],
)
def test_the_cause_of_a_file_error_describes_the_mount_or_the_secret(
    error: str, line: str, words: str
) -> None:
    secret = {"SecretName": "k", "File": {"Name": "k", "UID": "0", "GID": "0", "Mode": 0o400}}
    container = {**bind("/srv/a"), "User": "7", "Secrets": [secret]}
    found = explain(error, container=container, log_lines=[line], report=report(sources=(SOURCE,)))
    assert words in found.cause


@pytest.mark.parametrize(
    ("error", "line", "network", "words", "waits_for"),
    [
        (EXIT_1, "wget: bad address 'stor'", "n", "the nearest is store", ""),
        (EXIT_1, "wget: bad address 'store'", "other", "no network in common with web", ""),
        (EXIT_1, "wget: bad address 'store'", "n", "has no healthy task", "a_store"),
        (UNHEALTHY, "waiting for store: no such host", "n", "has no healthy task", "a_store"),
    ],
)
def test_the_cause_of_an_unresolved_name_has_the_state_of_the_peer(
    error: str, line: str, network: str, words: str, waits_for: str
) -> None:
    template = {"Networks": [{"Target": network, "Aliases": ["store"]}]}
    spec = {"Name": "a_store", "TaskTemplate": template, "Mode": {"Replicated": {"Replicas": 1}}}
    known: dict[str, Any] = {
        "log_lines": [line],
        "services": [SwarmService({"ID": "s", "Spec": spec})],
    }
    found = explain(error, task_spec={"Networks": [{"Target": "n"}]}, **known)
    assert words in found.cause
    assert found.waits_for == waits_for


def test_a_task_report_is_parsed_with_bounded_lists_and_values() -> None:
    source = replace(SOURCE, path="a\nb", status=replace(STATUS, mode=2**40))
    text = json_records.dump(NodeReports({"s": report(sources=(source,) * 50)}))
    expected = replace(SOURCE, path="a b", status=replace(STATUS, mode=0))
    assert NodeReports.parse(text).by_signature["s"].sources == (expected,) * MAX_EXAMINED


def test_the_status_of_a_real_directory_has_its_mode_and_owner(tmp_path: Path) -> None:
    status = LocalFiles().status(tmp_path)
    assert (status.mode, status.uid) == (tmp_path.stat().st_mode, tmp_path.stat().st_uid)
    assert LocalFiles().status(tmp_path / "missing") is None


def test_a_failed_tasks_empty_password_is_named_and_other_empty_variables_are_evidence() -> None:
    found = explain(EXIT_1, container={"Env": ["THEME=", "ADMIN_PASSWORD=", "USER=a"]})
    assert found.cause.endswith("exit code 1: its variable ADMIN_PASSWORD is empty")
    assert found.evidence[0] == "its variable THEME is empty"
