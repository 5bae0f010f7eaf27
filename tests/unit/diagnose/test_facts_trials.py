"""Trials count where they succeeded before; slow ones are waited for if nothing else is wrong."""

from __future__ import annotations

import threading
import time
from typing import Any

import pytest

from nodeagent import paths
from nodeagent.diagnose import facts
from nodeagent.diagnose.facts import Comparison, Context, Source, before, collect, meant, trials
from nodeagent.picture import engine
from nodeagent.picture.album import Album
from nodeagent.picture.picture import Item
from tests.unit.diagnose.probes import FakeProbes
from tests.unit.fakes import make_spec

HOST = "packages.example.net"
OF_CONSUL = "consul.service.consul"
AGAIN = "Temporary failure in name resolution"
NOW = 1.7e9


def machine(*worked: str, **values: Any) -> FakeProbes:
    album = Album(latest={"mount": {}}, well_at=NOW, worked=worked)
    sources = f"deb https://me:secret@{HOST}/debian trixie main\n# deb http://example.org/ a b\n"
    files = {str(paths.PICTURES): album.dump(), "/etc/apt/sources.list": sources}
    return FakeProbes(files=files, **values)


@pytest.mark.parametrize(("worked", "failed"), [((), {}), ((HOST,), {HOST: AGAIN})])
def test_a_name_is_missed_only_where_it_resolved(
    worked: tuple[str], failed: dict[str, str]
) -> None:
    context = Context(machine(*worked, resolved={HOST: AGAIN}))
    assert trials.NAMES.read(context) == {"worked": [], "failed": failed}


def test_for_a_picture_all_is_tried_and_no_such_name_is_an_answer() -> None:
    context = Context(machine(resolved={HOST: ""}), comparison=Comparison(tries_all=True))
    any_names = [f"any name below {host}" for host in (HOST, "registry-1.docker.io")]
    assert trials.NAMES.read(context) == {"worked": [HOST, *any_names], "failed": {}}


@pytest.mark.parametrize(("answer", "failed"), [("10.0.0.1", [OF_CONSUL]), ("refused", [])])
def test_the_resolver_is_not_blamed_for_consul(answer: str, failed: list[str]) -> None:
    context = Context(machine(OF_CONSUL, dns_answers={(OF_CONSUL, "A"): answer}))
    context.__dict__["spec"] = make_spec()
    assert list(trials.NAMES.read(context)["failed"]) == failed


def test_what_its_owner_means_is_not_missed() -> None:
    comparison = Comparison(is_forgetful=True, tries_all=True)
    context = Context(machine(HOST, resolved={HOST: AGAIN}), comparison=comparison)
    assert trials.NAMES.read(context)["failed"] == {}


def test_a_disk_of_fstab_that_is_gone_and_one_that_takes_nothing() -> None:
    worked = ("mount /srv", "mount /mnt/old", "write to /var")
    probes = machine(*worked, unwritable={"/var": "No space left on device", "/tmp": "No"})
    probes.files["/etc/fstab"] = "/dev/b /srv ext4 defaults 0 2\n#/dev/c /mnt/old ext4 defaults\n"
    assert trials.DISKS.read(Context(probes))["failed"] == {
        "mount /srv": "nothing is mounted there",
        "write to /var": "No space left on device",
    }


def task(state: str, desired: str, age_s: float, error: str = "") -> dict[str, Any]:
    at = time.strftime("%Y-%m-%dT%H:%M:%S.5Z", time.gmtime(NOW - age_s))
    status = {"State": state, "Timestamp": at, "Err": error}
    return {"DesiredState": desired, "CreatedAt": at, "Status": status}


NEXT = task("preparing", "running", 1)


@pytest.mark.parametrize(
    ("tasks", "error"),
    [
        ([task("preparing", "running", 300)], ""),
        ([task("pending", "running", 2, "no suitable node")], ""),
        ([task("pending", "running", 30, "no suitable node")], "no suitable node"),
        ([NEXT, task("failed", "shutdown", 6, "exit (1)")], ""),
        ([NEXT, *(task("failed", "shutdown", age, "exit (1)") for age in (6, 999))], ""),
        ([NEXT, *(task("rejected", "shutdown", age, "no image") for age in (6, 12))], "no image"),
        ([task("failed", "shutdown", 999, "exit (1)")], "exit (1)"),
        ([task("complete", "shutdown", 9), task("failed", "shutdown", 999, "exit (1)")], ""),
    ],
    ids=["pulls", "new", "waits", "once", "and-long-ago", "again", "given-up", "done-in-the-end"],
)
def test_why_a_task_is_missing(tasks: list[dict[str, Any]], error: str) -> None:
    assert meant._lasting_error(tasks, 1, NOW) == error


@pytest.mark.parametrize("is_enough", [True, False])
def test_a_slow_source_is_waited_for_unless_enough_is_known(
    is_enough: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(facts, "TOTAL_TIMEOUT_S", 0.01)
    may_answer = threading.Event()

    def decide(_known: object) -> bool:
        if not is_enough:
            may_answer.set()
        return is_enough

    slow = Source("slow", lambda _: may_answer.wait(), is_slow=True)
    collected = collect([slow], Context(FakeProbes()), decide)
    may_answer.set()
    assert list(collected.unknown) == (["slow"] if is_enough else [])


def test_what_was_done_in_the_second_of_a_picture_is_part_of_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A picture's time is in whole seconds, and a file's is not."""
    path = "/etc/containerd/config.toml"
    maintenance = {"node": Item("a reason", NOW + 0.4)}
    picture = {"file": {path: Item("644 0:0 0a", NOW + 0.4)}, "maintenance": maintenance}
    album = Album(well_at=NOW).with_picture({"file": {}, "maintenance": {}}, NOW - 60)
    album = album.with_picture(picture, NOW)
    context = Context(FakeProbes(files={str(paths.PICTURES): album.dump()}))
    monkeypatch.setattr(before, "take", lambda _view: picture)
    monkeypatch.setattr(engine, "maintenance", lambda _view: maintenance)
    earlier = [change["name"] for change in before.CHANGES.read(context)["earlier"]]
    are_new = [aside["is_new"] for aside in meant.ASIDE.read(context)]
    assert (earlier, are_new) == ([path], [False])
