"""A program that exits, a stopped service, and commands that time out or are suspended.

Each test has its own stack. A directory of the worker holds their logs of runs, and their signals.
"""

from __future__ import annotations

import re

import pytest

from tests.campaigns.jobs import counting
from tests.lab.rig.host import wait_until
from tests.lab.standins.laptop import Background

SHARED = "/srv/shared"


@pytest.fixture(scope="module")
def owner(owner):
    owner["worker1"].sh(f"mkdir {SHARED}")
    return owner


def on_worker(script, mode, **keys):
    placement = {"placement": {"constraints": ["node.role==worker"]}}
    return counting.box(script, volumes=[f"{SHARED}:{SHARED}:{mode}"], deploy=placement, **keys)


def test_a_new_service_that_exits_with_0_runs_once_and_the_printed_fix_works(owner):
    def count():
        counting.wait_ended(owner, "tool_once")
        return len(owner["worker1"].read(f"{SHARED}/runs").split())

    once = on_worker(f"echo run >>{SHARED}/runs", "rw")
    said = owner.laptop.type(counting.write(owner, "tool", {"once": once}))
    assert said.endswith("exit 3")
    counting.wait_retired(owner, "tool_once")
    assert count() == 1

    run_once, _keep_running = re.findall(r'`restart:\s+"?(\w+)"?`', said)
    for expected in (2, 3):
        owner.laptop.must(counting.write(owner, "tool", {"once": {**once, "restart": run_once}}))
        assert count() == expected
    assert counting.ps(owner, "tool")["once"]["state"] == "succeeded"


def test_a_rollback_that_times_out_and_is_repeated_stays_on_the_good_release(owner):
    worker, rollback = owner["worker1"], "nodeagent rollback demo slow --yes"
    check = {"test": f"test -e {SHARED}/healthy", "interval": "1s", "start_period": "10m"}
    good = on_worker("exec sleep 1d", "ro", environment={"RELEASE": "1"}, healthcheck=check)
    bad = on_worker("exec sleep 1d", "ro", environment={"RELEASE": "2"})
    worker.sh(f"touch {SHARED}/healthy")
    for web in (good, bad):
        owner.laptop.must(counting.write(owner, "slow", {"web": web}))

    worker.sh(f"rm {SHARED}/healthy")
    [wait_longer] = owner.refused(f"{rollback} --timeout 10", exit_code=6)
    owner.refused(f"{rollback} --timeout 3", exit_code=6)
    worker.sh(f"touch {SHARED}/healthy")
    for command in (rollback, wait_longer, rollback):
        owner.laptop.must(command)
        assert counting.running_release(owner, "slow_web") == 1


def test_scale_stops_a_service_and_a_rollback_does_not_return_to_that(owner):
    owner.laptop.must(counting.write(owner, "site", {"web": counting.web(1)}))
    owner.laptop.must("nodeagent deploy demo site.yaml --scale web=0")
    assert counting.on_all(owner, "docker ps -qf name=site_web") == ["", ""]
    assert counting.ps(owner, "site")["web"]["state"] == "idle"

    owner.laptop.must(counting.write(owner, "site", {"web": counting.web(2)}))
    assert counting.running_release(owner, "site_web") == 2
    owner.laptop.must("nodeagent rollback demo site --yes")
    assert counting.ps(owner, "site")["web"]["running"] == 1
    assert counting.running_release(owner, "site_web") == 1


def test_a_deployment_that_is_suspended_until_its_lock_expires_changes_nothing_more(owner):
    """The stack has no data. The command would go on to update `web`, and to remove `old`."""

    def definitions():
        found = [*counting.ask_engine(owner, "/services"), *counting.ask_engine(owner, "/configs")]
        own = [each["Spec"] for each in found if each["Spec"]["Name"].startswith("app")]
        return {spec["Name"]: spec for spec in own}

    def write(release, script, **others):
        services = {"job": on_worker(script, "ro"), "web": counting.web(release, "job"), **others}
        return counting.write(owner, "app", services)

    worker = owner["worker1"]
    owner.laptop.must(write(1, "true", old=counting.box()))
    command = write(2, f"until [ -e {SHARED}/continue ]; do sleep 0.2; done")
    suspended = Background.start(owner.laptop, "suspended", f"{command} --prune")
    wait_until(lambda: worker.sh("docker ps -qf name=app_job"), 120, "the job to start")
    owner.laptop.must("kill -STOP -- -$(cat suspended.pid)")
    try:
        worker.sh(f"touch {SHARED}/continue")
        owner.laptop.must(write(3, "true", old=counting.box(), new=counting.box()))
        before = definitions()
    finally:
        owner.laptop.must("kill -CONT -- -$(cat suspended.pid)")
    suspended.wait_for(r"\d", "code")
    print(suspended.read(), suspended.read("err"))
    assert suspended.read("code").strip() == "3"
    assert "lock" in suspended.read("err")
    assert definitions() == before
    assert counting.running_release(owner, "app_web") == 3
