"""Services that run, and do not reach what they need."""

from __future__ import annotations

from tests.lab.faults.trials import Trial, server

CREATE = (
    "docker service create --detach --no-resolve-image --endpoint-mode dnsrr --stop-grace-period 1s"
)
ASK = "while :; do timeout 4 wget -qO- http://cn-store:8080/ || echo request failed; sleep 2; done"
SERVE = "echo stored > /tmp/index.html; exec httpd -f -p 8080 -h /tmp"

TRIALS: tuple[Trial, ...] = (
    Trial(
        name="services-share-no-network",
        answer="cn-shop and cn-store share no network. Attach both to one.",
        make=(
            server(
                f"{CREATE} --name cn-store $BOX sh -c '{SERVE}'\n"
                f"{CREATE} --name cn-shop -e URL=http://cn-store:8080/ $BOX sh -c '{ASK}'"
            ),
        ),
        symptom=server("timeout 10 docker service logs cn-shop 2>&1 | grep 'request failed'"),
        service="cn-shop",
        words=("cn-store", "shares no network"),
        mended=server("timeout 10 docker service logs cn-shop 2>&1 | grep stored"),
        undo=(
            server(
                "docker service rm cn-shop cn-store\n"
                "for _ in $(seq 20); do docker network rm cn-store-network && break; sleep 1; done"
            ),
        ),
    ),
    Trial(
        name="swarm-client-on-a-worker",
        answer="cn-router needs a manager's Engine, and runs on the worker. Constrain it.",
        make=(
            server(
                f"{CREATE} --name cn-router --constraint node.role==worker "
                "--mount type=bind,src=/var/run/docker.sock,dst=/var/run/docker.sock $BOX "
                "sh -c 'while :; do echo This node is not a swarm manager.; sleep 2; done'"
            ),
        ),
        symptom=server("timeout 10 docker service logs cn-router 2>&1 | grep manager"),
        service="cn-router",
        words=("worker", "not a manager", r"needs the constraint node\.role==manager"),
        by_hand=(
            server(
                "docker service update --detach --constraint-rm node.role==worker "
                "--constraint-add node.role==manager cn-router"
            ),
        ),
        mended=server('docker service ps cn-router | grep "$SERVER .*Running *Running"'),
        undo=(server("docker service rm cn-router"),),
    ),
)
