"""What only one node knows has to be said on the other."""

from __future__ import annotations

from tests.lab.faults.trials import Trial, server

CREATE = "docker service create --quiet --detach --no-resolve-image --endpoint-mode dnsrr"

TRIALS: tuple[Trial, ...] = (
    Trial(
        name="log-of-a-workers-task",
        answer="The program exits, and the last line of its log says why.",
        make=(
            server(
                f'{CREATE} --name last-line --constraint "node.hostname==$WORKER" "$BOX" '
                "sh -c 'echo the licence file is missing; exit 3'"
            ),
        ),
        symptom=server("docker service ps last-line | grep -q Failed"),
        asked_on=("server", "worker"),
        service="last-line",
        words=("service last-line", "the licence file is missing"),
        undo=(server("docker service rm last-line"),),
    ),
    Trial(
        name="health-check-on-a-server",
        answer="The health check fails on the server; the worker knows that, and not its output.",
        make=(
            server(
                f'{CREATE} --name far-check --constraint "node.hostname==$SERVER" --init '
                "--health-cmd 'echo the queue is full; exit 1' --health-interval 1s "
                '--health-retries 1 "$BOX" sleep 9999'
            ),
        ),
        symptom=server("docker service ps far-check | grep -q Failed"),
        asked_on=("worker",),
        service="far-check",
        words=("service far-check", "^(?!.*queue is full).*health-check-failed", "a server knows"),
        undo=(server("docker service rm far-check"),),
    ),
    Trial(
        name="alone-C10-drained-node",
        answer="The worker is drained; make it active.",
        make=(
            server(
                'docker node update --availability drain "$WORKER"\n'
                f'{CREATE} --name drained --constraint "node.hostname==$WORKER" "$BOX" sleep 9999'
            ),
        ),
        symptom=server("nodeagent diagnose | grep -q 'gets no tasks'"),
        asked_on=("worker", "server"),
        service="drained",
        words=("service drained", "drain.*drain"),
        mended=server("docker service ps drained | grep -q 'Running  *Running'"),
        undo=(
            server('docker service rm drained; docker node update --availability active "$WORKER"'),
        ),
    ),
)
