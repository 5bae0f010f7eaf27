"""The step `jobs` on a real Engine. The rest of its machine, including Consul, is simulated."""

from __future__ import annotations

from dataclasses import replace

import pytest

from nodeagent.agent.converge.cycle import run_cycle
from nodeagent.agent.features import jobs
from nodeagent.laptop.deploy.releases import releases
from nodeagent.machine.clock import SystemClock
from nodeagent.machine.swarm.services import JOB_LABEL, STACK_LABEL
from nodeagent.shared.records.job_records import JobResult
from nodeagent.shared.records.release_records import RELEASE_LABEL
from tests.contract.surroundings import needs_root
from tests.contract.test_engine import daemon
from tests.lab.rig import images
from tests.lab.rig.host import Waiting, wait_until
from tests.unit.clusters.native import ready_cluster

pytestmark = [pytest.mark.lab, needs_root]

CREATE = (
    "docker service create --detach --no-resolve-image --restart-condition none "
    f"--label {STACK_LABEL}=shop"
)
#: The options and the exit code of each service that `deploy` has created.
DEPLOYED = {
    "ours": (f"--label {JOB_LABEL}=true", 3),
    "on_terminal": (f"--label {JOB_LABEL}=true --tty", 0),
    "swarm_job": ("--mode replicated-job", 3),
    "global_job": ("--mode global-job", 0),
    "finished": ("", 0),
}


def test_what_has_ended_is_retired_with_its_log(machines):
    machine, simulated = machines[0], ready_cluster().machines["server11"]
    engine = daemon(machine)
    host = replace(simulated.host, engine=engine, clock=SystemClock())
    content = releases.Content({name: releases.StoredService({}) for name in DEPLOYED})
    [stored] = releases.History("shop", ()).additions([(content, releases.UP)])

    def results():
        run_cycle(simulated.spec, host, [replace(jobs.STEP, requires=())], print)
        found = {each.name: JobResult.of(each) for each in engine.swarm_services()}
        return found if all(map(found.get, DEPLOYED)) else Waiting(str(found))

    engine.swarm_init(machine.address, {})
    try:
        machine.sh(f"curl -sSf {machine.lab.serve(images.box_archive())} | docker load")
        labels = f"--label {STACK_LABEL}=shop --label {RELEASE_LABEL}=1"
        machine.sh(f"echo {stored.body['Data']} | base64 -d | docker config create {labels} r -")
        for name, (options, code) in {"foreign": ("--mode replicated-job", 0), **DEPLOYED}.items():
            program = f"sh -c 'echo one; echo two >&2; exit {code}'"
            machine.sh(f"{CREATE} --name {name} {options} {images.BOX_IMAGE} {program}")
        found = wait_until(results, 120, "the services to be retired")
    finally:
        engine.swarm_leave()
    assert found["foreign"] is None
    for name, (_, code) in DEPLOYED.items():
        [log] = found[name].logs
        assert sorted(line.split()[1] for line in log.text.splitlines()) == ["one", "two"], name
        assert found[name].error == ("task: non-zero exit (3)" if code else ""), name
