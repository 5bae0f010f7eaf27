"""Services with the wrong data, addresses or variables, whose tasks are mostly on the worker."""

from __future__ import annotations

from tests.lab.faults.trials import Trial, server, worker
from tests.lab.faults.trials.connections import CREATE, SERVE
from tests.lab.faults.trials.limits import FILLS_SHM, task

ON_WORKER = f"{CREATE} --constraint node.hostname==$WORKER"
# As nginx does, it resolves the name once, and logs each failure with the address.
PROXY = r"""
until address=$(nslookup -type=a rt-api. | grep -Eo "10\.[0-9.]+$"); do sleep 1; done
while sleep 2; do
  timeout 2 wget -qO- http://$address:8080/ || echo "connect() failed (113: No route to host)" \
    "while connecting to upstream, upstream: \"http://$address:8080/\""
done
"""
STACK = """
version: "3.8"
services:
  store:
    image: $BOX
    command: [sh, -c, 'test -n "$$ADMIN_PASSWORD" && exec sleep 9999']
    environment: {ADMIN_PASSWORD: "${STORE_PASSWORD}"}
    stop_grace_period: 1s
    deploy: {endpoint_mode: dnsrr, placement: {constraints: [node.role==worker]}}
"""
DEPLOY = "docker stack deploy --resolve-image never -c /srv/rt/stack.yaml rt"


def _runs(service: str, node: str) -> str:
    return f'docker service ps {service} | grep "{node} .*Running *Running"'


def _last_line(service: str) -> str:
    return f"docker logs --tail 1 {task(service)} 2>&1"


def remove_network(name: str) -> str:
    return f"for _ in $(seq 20); do docker network rm {name} && break; sleep 1; done"


TRIALS: tuple[Trial, ...] = (
    Trial(
        name="alone-task-left-its-volume",
        answer="its data is in the worker's volume. Constrain it to the worker.",
        make=(
            server(
                'docker node update --availability pause "$SERVER"\n'
                f"{CREATE} --detach=false --name rt-notes "
                "--mount type=volume,src=rt-notes,dst=/data $BOX sleep 9999\n"
                'docker node update --availability active "$SERVER"'
            ),
            worker(f"docker exec {task('rt-notes')} touch /data/note"),
            server(
                'docker node update --availability drain "$WORKER"\n'
                f"until {_runs('rt-notes', '$SERVER')}; do sleep 1; done\n"
                'docker node update --availability active "$WORKER"'
            ),
        ),
        symptom=server(f"docker exec {task('rt-notes')} test ! -e /data/note"),
        service="rt-notes",
        words=("stray copy of rt-notes on server", "its data is on worker"),
        mended=worker(f"docker exec {task('rt-notes')} test -e /data/note"),
        undo=(
            server(
                'docker node update --availability active "$SERVER"\n'
                'docker node update --availability active "$WORKER"\n'
                "docker service rm rt-notes"
            ),
        ),
    ),
    Trial(
        name="proxy-holds-an-old-address",
        answer="rt-proxy has resolved rt-api once, and that has a new task. Restart rt-proxy.",
        make=(
            server(
                "docker network create --driver overlay rt-front\n"
                f"{ON_WORKER} --name rt-api --network rt-front $BOX sh -c '{SERVE}'\n"
                f"{ON_WORKER} --name rt-proxy --network rt-front $BOX sh -c '{PROXY}'"
            ),
            worker(f"until {_last_line('rt-proxy')} | grep stored; do sleep 1; done"),
            server("docker service update --detach --force rt-api"),
        ),
        symptom=worker(f"{_last_line('rt-proxy')} | grep upstream"),
        asked_on=("worker", "server"),
        service="rt-proxy",
        words=("old address", "no task in rt-front"),
        mended=worker(f"{_last_line('rt-proxy')} | grep stored"),
        undo=(server(f"docker service rm rt-proxy rt-api\n{remove_network('rt-front')}"),),
    ),
    Trial(
        name="variable-only-in-dot-env",
        answer="`docker stack deploy` does not read .env, so the variable is empty. Export it.",
        make=(
            server(
                "mkdir -p /srv/rt; cd /srv/rt; echo STORE_PASSWORD=sesame > .env\n"
                f"cat > stack.yaml <<'END'{STACK}END\n{DEPLOY}"
            ),
        ),
        symptom=server("docker service ps rt_store | grep Failed"),
        asked_on=("worker", "server"),
        service="rt_store",
        words=("ADMIN_PASSWORD is empty", r"does not read \.env: export"),
        by_hand=(server(f"set -a; . /srv/rt/.env; {DEPLOY}"),),
        mended=worker(f"docker exec {task('rt_store')} pidof sleep"),
        undo=(server(f"docker service rm rt_store\n{remove_network('rt_default')}"),),
    ),
    Trial(
        name="shm-is-full-on-another-node",
        answer="its /dev/shm on the worker is full, which a server has to say too. Enlarge it.",
        make=(server(f"{ON_WORKER} --name rt-shm $BOX {FILLS_SHM}"),),
        symptom=worker(f"docker logs {task('rt-shm')} 2>&1 | grep 'No space'"),
        asked_on=("worker", "server"),
        service="rt-shm",
        words=("/dev/shm of service rt-shm is full",),
        mended=worker(f"docker logs {task('rt-shm')} 2>&1 | grep '70+0 records out'"),
        undo=(server("docker service rm rt-shm"),),
    ),
    Trial(
        name="volume-at-another-path",
        answer="its data goes to an anonymous volume at /data. Mount the named one there.",
        make=(
            server(
                f"{ON_WORKER} --name rt-path --mount type=volume,dst=/data "
                "--mount type=volume,src=rt-path,dst=/date $BOX "
                "sh -c 'while sleep 1; do date > /data/rows; done'"
            ),
        ),
        symptom=worker(f"docker exec {task('rt-path')} cat /data/rows"),
        service="rt-path",
        words=("anonymous volume at /data",),
        undo=(server("docker service rm rt-path"),),
    ),
    Trial(
        name="localhost-in-a-variable",
        answer="rt-shop seeks rt-db on localhost, and logs nothing. Use the service's name.",
        make=(
            server(
                "docker network create --driver overlay rt-back\n"
                f"{CREATE} --constraint node.hostname==$SERVER --name rt-db --network rt-back "
                f"$BOX sh -c '{SERVE}'\n"
                f"{ON_WORKER} --name rt-shop --network rt-back -e DB_HOST=localhost "
                "-e DB_PORT=8080 $BOX sleep 9999"
            ),
        ),
        symptom=server(_runs("rt-shop", "$WORKER")),
        service="rt-shop",
        words=("localhost:8080", "rt-db"),
        undo=(server(f"docker service rm rt-shop rt-db\n{remove_network('rt-back')}"),),
    ),
)
