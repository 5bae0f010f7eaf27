"""Each kind of advice is followed to the letter, and mends what it is given for."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor

import pytest

from tests.lab.clusters import cluster
from tests.lab.faults import trial_table
from tests.lab.faults.trials import Pair, Trial, assert_named, server
from tests.lab.faults.trials.pending_tasks import CREATE
from tests.lab.observers.diagnosis import wait_healthy
from tests.lab.observers.repeated_diagnosis import looking
from tests.lab.rig.host import wait_until

TRIALS = [
    trial for name, trial in trial_table.TRIALS.items() if name not in trial_table.IN_THE_GATE
]
#: These are about one service each, and disturb no other. Most of their time is spent waiting.
TOGETHER = [trial for trial in TRIALS if trial.service and not trial.name.startswith("alone-")]
ALONE = [trial for trial in TRIALS if trial not in TOGETHER]
AT_ONCE = 3


@pytest.fixture(scope="module")
def started(pair: Pair, request: pytest.FixtureRequest) -> Iterator[dict[str, Future[None]]]:
    """The trials of TOGETHER that were selected, by their names."""
    selected = {item.name for item in request.session.items}
    with ThreadPoolExecutor(AT_ONCE) as pool:
        yield {
            trial.name: pool.submit(assert_named, pair, trial)
            for trial in TOGETHER
            if f"{test_diagnose_names_what_is_wrong_with_a_service.__name__}[{trial.name}]"
            in selected
        }


@pytest.mark.parametrize("name", [trial.name for trial in TOGETHER])
def test_diagnose_names_what_is_wrong_with_a_service(
    started: dict[str, Future[None]], name: str
) -> None:
    started[name].result()


@pytest.mark.parametrize("trial", ALONE, ids=lambda trial: trial.name)
def test_diagnose_names_what_is_wrong_with_a_node(pair: Pair, trial: Trial) -> None:
    for machine in (pair.server, pair.worker):
        wait_healthy(machine, 120)
    assert_named(pair, trial)


def test_a_deployment_under_way_is_not_blamed(pair: Pair) -> None:
    """Its tasks are slow to become healthy. It is created, updated, scaled and moved."""
    program = "sleep 8; echo up >/tmp/index.html; exec httpd -f -p 8080 -h /tmp"
    health = "--health-cmd 'wget -qO- 127.0.0.1:8080' --health-interval 2s --health-start-period 1m"
    commands = (
        f"docker service create -q --name slow --replicas 2 --init --endpoint-mode dnsrr {health}"
        f""" --no-resolve-image "$BOX" sh -c '{program}'""",
        "docker service update -q --update-order start-first --env-add RELEASE=2 slow",
        "docker service update -q --update-order stop-first --env-add RELEASE=3 slow",
        "docker service scale slow=4",
        'docker service update -q --constraint-add "node.hostname==$WORKER" slow',
        "docker service rm slow",
    )
    peers = "docker network inspect --format '{{len .Peers}}' ingress"
    # An earlier trial may have restarted an Engine, which then has to join the gossip again.
    wait_until(lambda: pair.server.sh(peers).strip() == "2", 120, "the Engines to gossip")
    for machine in (pair.server, pair.worker):
        wait_healthy(machine, 120)
    with looking([pair.server, pair.worker]) as all_looks:
        pair.run(map(server, commands))
    print(*all_looks)
    assert [looks.blamed for looks in all_looks] == [[], []]
    assert all_looks[0].outcomes["converging"] > 0


def test_services_that_do_what_their_specs_say_are_not_blamed(pair: Pair) -> None:
    options_by_name = {
        "windows": '--mode global --constraint node.platform.os==windows "$BOX" sleep 9999',
        "periodic": '--restart-delay 30s "$BOX" sleep 2',
        "batches": '"$BOX" sleep 20',
        "once": '--restart-condition on-failure "$BOX" sleep 2',
        "cron": '--restart-condition none "$BOX" sleep 2',
        "job": '--mode replicated-job "$BOX" sleep 2',
        "spare": '--replicas 0 "$BOX" sleep 9999',
    }
    completed = "docker service ps --format '{{.CurrentState}}' periodic | grep -c ^Complete"
    for machine in (pair.server, pair.worker):
        wait_healthy(machine, 120)
    try:
        with looking([pair.server, pair.worker]) as all_looks:
            for name, options in options_by_name.items():
                pair.run([server(f"{CREATE} --name {name} {options}")])
            pair.wait_for(server(f'[ "$({completed})" -ge 4 ]'), "four runs")
        for name in options_by_name:
            pair.wait_for(server(f"nodeagent diagnose {name} | grep ^OK"), f"OK for {name}")
    finally:
        pair.run([server(f"docker service rm {' '.join(options_by_name)}")], check=False)
    print(*all_looks)
    assert [looks.blamed for looks in all_looks] == [[], []]


def test_a_deliberate_set_up_is_not_a_warning(pair: Pair) -> None:
    """D7: a drained manager, and a monitor that logs a dead site. No run fills the journal."""
    monitor = "while sleep 1; do echo shop is down: connect ECONNREFUSED 192.0.2.7:443; done"
    for machine in (pair.server, pair.worker):
        wait_healthy(machine, 120)
    cursor = pair.worker.sh("journalctl -n 0 --show-cursor").split()[-1]
    try:
        pair.run([server("docker node update --availability drain $SERVER")])
        pair.run([server(f"{CREATE} --name monitor $BOX sh -c '{monitor}'")])
        pair.wait_for(server("[ $(docker service logs monitor | wc -l) -gt 40 ]"), "40 lines")
        for machine in (pair.server, pair.worker):
            wait_healthy(machine, 20)
        wait_healthy(pair.server, 20, "monitor")
    finally:
        undo = "docker service rm monitor; docker node update --availability active $SERVER"
        pair.run([server(undo)], check=False)
    journal = pair.worker.run("journalctl", "-u", "docker", "--after-cursor", cursor).stdout
    assert "not a swarm manager" not in journal


def test_a_second_address_in_the_clusters_network_is_no_fault(pair: Pair) -> None:
    """C6: keepalived adds one."""
    machine = pair.worker
    machine.sh("ip address add 10.10.6.200/16 dev host0")
    try:
        machine.sh("systemctl restart nodeagent")
        cluster.wait_ready([machine])
        wait_healthy(machine, 120)
    finally:
        machine.sh("ip address delete 10.10.6.200/16 dev host0")


def test_checks_that_could_not_be_made_give_exit_code_5(pair: Pair) -> None:
    """C7: on a busy machine, systemctl does not answer in time."""
    machine = pair.worker
    wait_healthy(machine, 120)
    machine.write("/srv/slow/systemctl", "#!/bin/sh\nexec sleep 20\n", 0o755)
    slow = "mount --bind /srv/slow/systemctl /usr/bin/systemctl; exec nodeagent diagnose"
    done = machine.run("unshare", "--mount", "sh", "-c", slow, check=False, timeout_s=120)
    print(done.stdout)
    assert (done.returncode, done.stdout.split()[0]) == (5, "INCOMPLETE")
