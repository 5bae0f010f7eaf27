"""Trials of the agent itself: its spec, its status, and a drain that it keeps up."""

from __future__ import annotations

from nodeagent.core import paths
from tests.lab.faults.trials import Script, Trial, server, worker

AGENT = paths.AGENT_UNIT
DELETE_MISSPELT_KEY = "/^serverz:/d"


def _has_availability(availability: str) -> Script:
    inspect = "docker node inspect self -f {{.Spec.Availability}}"
    return server(f"{inspect} | grep -x {availability}")


TRIALS: tuple[Trial, ...] = (
    Trial(
        name="alone-spec-invalid",
        answer="the spec has a misspelt key, so the agent has failed; edit it, and start the agent",
        make=(worker(f"sed -i '$a serverz: 1' {paths.SPEC}; systemctl restart {AGENT} || :"),),
        symptom=worker(f"systemctl is-failed {AGENT}"),
        asked_on=("worker",),
        words=("the spec is wrong", "serverz"),
        edit=DELETE_MISSPELT_KEY,
        mended=worker(f"systemctl is-active {AGENT}"),
        undo=(worker(f"sed -i '{DELETE_MISSPELT_KEY}' {paths.SPEC}; systemctl start {AGENT}"),),
    ),
    Trial(
        name="alone-agent-silent",
        answer="the status is gone, and is written only when it changes; restart the agent",
        make=(worker(f"rm {paths.STATUS}"),),
        symptom=worker(f"test ! -e {paths.STATUS}"),
        asked_on=("worker",),
        words=("has written no status",),
        mended=worker(f"test -s {paths.STATUS}"),
        undo=(worker(f"test -s {paths.STATUS} || systemctl restart {AGENT}"),),
    ),
    Trial(
        name="alone-server-has-drained-itself",
        answer="`nodeagent drain` was never ended; end it with --back",
        make=(
            # Or the advice would also revert what earlier trials have changed in the network.
            server("until nodeagent changes --record-baseline; do sleep 1; done"),
            server("nodeagent drain"),
        ),
        symptom=_has_availability("drain"),
        words=("this node takes no new tasks",),
        mended=_has_availability("active"),
        undo=(server("nodeagent drain --back"),),
    ),
)
