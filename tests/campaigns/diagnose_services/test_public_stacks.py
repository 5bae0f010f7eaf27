"""`diagnose` raises no false alarm in ten minutes of twenty public stacks that work as they should.

With `pytest -s`, each answer is printed.
"""

from __future__ import annotations

import time
from collections import Counter
from typing import Any, NamedTuple

import pytest

from tests.campaigns.diagnose_services import public_stacks
from tests.lab.faults.trials import Pair
from tests.lab.observers.diagnosis import diagnose
from tests.lab.rig.lab import Machine

ROUNDS = 20
ROUND_S = 30
EXIT_CODE_OF_A_WARNING = 4


class Accepted(NamedTuple):
    """A warning that the authors of a stack would agree with."""

    check: str
    code: str
    services: tuple[str, ...]
    reason: str


ERPNEXT = (
    *("erpnext_backend", "erpnext_frontend", "erpnext_websocket", "erpnext_scheduler"),
    *("erpnext_queue-long", "erpnext_queue-short", "erpnext_db", "erpnext_redis-queue"),
    *("erpnext_redis-cache", "erpnext_create-site", "erpnext_configurator"),
)
FOR_ONE_MACHINE = "The file is meant for one machine. On two, each has volumes of its own."
ACCEPTED = (
    Accepted(
        "swarm.data",
        "local-data",
        (
            *("portainer_portainer", "swarmpit_db", "swarmpit_influxdb", "voting_db"),
            *("wordpress_db", "prometheus_grafana"),
        ),
        "The data is in a local volume, and no constraint holds the task to its node. The files of "
        "dockerswarm.rocks for Portainer and Swarmpit add such constraints.",
    ),
    Accepted(
        "swarm.data",
        "local-data",
        ("postgres_db",),
        "The data is in an anonymous volume, which `docker stack deploy` gives to one task only.",
    ),
    Accepted("swarm.data", "local-data", ERPNEXT, FOR_ONE_MACHINE),
    Accepted("swarm.locations", "", ERPNEXT, FOR_ONE_MACHINE),
    Accepted(
        "swarm.data",
        "local-data",
        (
            *("nextcloud_nextcloud", "nextcloud_cron", "nextcloud_db", "nextcloud_db-backup"),
            *("nextcloud_redis", "ghost_db", "ghost_db-backup", "proxy_consul"),
        ),
        "The authors count on shared storage or a volume plugin, which these machines lack.",
    ),
    Accepted(
        "use.exposed",
        "",
        ("elk_elasticsearch",),
        "The file publishes Elasticsearch's port, and this cluster has no `ports.public`.",
    ),
)


def is_accepted(row: dict[str, Any]) -> bool:
    return row["status"] == "warn" and any(
        (row["id"], row["code"]) == (each.check, each.code) and row["service"] in each.services
        for each in ACCEPTED
    )


def false_alarms(machine: Machine, *words: str) -> list[str]:
    """Run `diagnose`, and return what it says beyond the accepted warnings."""
    exit_code, said = diagnose(machine, *words)
    sentence = said["verdict"]["sentence"]
    print(f"{time.strftime('%T')} {machine.name} {' '.join(words)}: {exit_code} {sentence}")
    if exit_code == 0:
        return []
    alarms = [
        f"{row['status']} {row['id']} {row['code']}: {row['cause'] or row['reason']}"
        for row in said["checks"]
        if row["status"] in ("fail", "warn", "unknown", "crash") and not is_accepted(row)
    ]
    if exit_code != EXIT_CODE_OF_A_WARNING and not alarms:
        alarms.append(f"exit code {exit_code}: {sentence}")
    for alarm in alarms:
        print(f"    {alarm}")
    return [f"{machine.name}: {alarm}" for alarm in alarms]


@pytest.fixture(scope="module")
def deployed(pair: Pair) -> Pair:
    public_stacks.deploy(pair)
    pair.server.sh("nodeagent backup --now", timeout_s=120)
    return pair


def test_no_node_and_no_service_gets_a_false_alarm_for_ten_minutes(deployed: Pair) -> None:
    services = public_stacks.service_names()
    alarms: Counter[str] = Counter()
    began = time.monotonic()
    for number in range(ROUNDS + 1):
        # The pace is what is tested: the answer has to hold at any time, not only in the end.
        time.sleep(max(0.0, began + number * ROUND_S - time.monotonic()))
        if number % 2 == 0:
            deployed.run([public_stacks.START_CRON_JOBS])
        for machine in (deployed.server, deployed.worker):
            alarms.update(false_alarms(machine))
        for service in services[number :: ROUNDS + 1]:
            alarms.update(false_alarms(deployed.server, service))
    assert not alarms, "\n".join(f"{count} times, {alarm}" for alarm, count in alarms.items())
