"""Which directories the job unpacks and keeps, and what it reports."""

from pathlib import Path

from nodeagent.agent.features.images import directories_job, records
from nodeagent.agent.features.images.records import JobReport, Wanted
from nodeagent.core import json_records
from nodeagent.machine.image_store.references import directory_path
from nodeagent.machine.volumes.listings import ListedContainer
from tests.unit.agent.features.images.services import A, B, C
from tests.unit.clusters.native import SERVER_ADDRESSES, ready_cluster


def want(machine, wanted):
    machine.files.write(records.WANTED, json_records.dump(wanted), 0o600)


def run(monkeypatch, wanted, before_unpacking):
    """Return the worker's unpacked directories, those that it would keep, and its report."""
    worker, unpacked, kept = ready_cluster().machines["worker21"], [], set()

    def unpack(digests, servers):
        assert sorted(servers) == list(SERVER_ADDRESSES)
        before_unpacking(worker, digests[0])
        worker.files.write(Path(directory_path(digests[0]), "file"), "", 0o644)
        unpacked.extend(digests)

    def remove(needed, list_mounted):
        kept.update(needed, list_mounted())

    mounts = [{"Type": "bind", "Source": f"{directory_path(C)}/below"}]
    worker.engine.listed_containers = lambda: [ListedContainer({"Mounts": mounts})]
    monkeypatch.setattr(directories_job, "unpack_directories", unpack)
    monkeypatch.setattr(directories_job, "remove_directories", remove)
    want(worker, wanted)
    directories_job.run(worker.host)
    return unpacked, kept, records.read_report(worker.files, records.DIRECTORIES_REPORT)


def failing(errors):
    def before_unpacking(_worker, digest):
        if digest == A and errors:
            raise OSError(errors.pop())

    return before_unpacking


def test_a_server_that_does_not_answer_yet_is_asked_again(monkeypatch):
    found = run(monkeypatch, Wanted((), (A,), (), (A, B)), failing(["refused"] * 2))
    assert found == ([A], {A, B, C}, JobReport())


def test_a_lost_directory_is_reported_and_holds_up_no_other(monkeypatch):
    unpacked, _, report = run(monkeypatch, Wanted((), (A, B)), failing(["lost"] * 99))
    assert (unpacked, report.error) == ([B], "lost")


def test_a_lost_directory_of_a_previous_spec_is_not_an_error(monkeypatch):
    unpacked, _, report = run(monkeypatch, Wanted((), (), (A, B)), failing(["lost"] * 99))
    assert (unpacked, report) == ([B], JobReport())


def test_a_directory_that_is_published_meanwhile_is_unpacked_too(monkeypatch):
    found = run(monkeypatch, Wanted((), (A,)), lambda worker, _: want(worker, Wanted((), (B,))))
    assert found[0] == [A, B]
