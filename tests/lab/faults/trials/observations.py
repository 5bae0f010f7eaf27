"""Faults that only sockets, routes, mounts or a log driver's server show."""

from __future__ import annotations

import shlex

from nodeagent.core import paths
from tests.lab.clusters.owners_pair import AWAIT_PORT, LISTENER
from tests.lab.faults.trials import Trial, server, worker
from tests.lab.faults.trials.connections import CREATE
from tests.lab.faults.trials.failed_tasks import HEALTH, create, has_failed, remove, runs
from tests.lab.faults.trials.running_tasks import remove_network

UPDATE = "docker service update --detach"
START_PERIOD = ("health-start-period",)
ONLY_IPV6_LOCALHOST = "grep -v ^127 /etc/hosts >/tmp/h; cat /tmp/h >/etc/hosts"
SERVE = "exec httpd -f -p 0.0.0.0:80 -h /etc"
ASK_ITSELF = f"--health-cmd 'wget -qO/dev/null http://localhost:80/hosts' {HEALTH}"
COLLECT = (
    f"systemd-run --collect --unit collector python3 -c {shlex.quote(LISTENER)} 127.0.0.1 24224\n"
    f"port=24224; {AWAIT_PORT}"
)
STOP_COLLECTOR = "systemctl stop collector"
CHATTY = "--log-driver fluentd $BOX sh -c 'while sleep 1; do seq 2000; done'"
SET_BIP = f"""
cp -p {paths.SPEC} /root/spec-without-bip
python3 - <<'END'
import pathlib, yaml
path = pathlib.Path("{paths.SPEC}")
spec = yaml.safe_load(path.read_text())
spec.setdefault("engine", {{}}).setdefault("options", {{}})["bip"] = "10.99.0.1/24"
path.write_text(yaml.safe_dump(spec))
END
nodeagent apply
"""
# Without `bip`, the Engine would keep the address that its bridge has.
UNSET_BIP = f"mv /root/spec-without-bip {paths.SPEC} && ip link delete docker0 && nodeagent apply"


def _waits_for(name: str, peer: str) -> str:
    program = f"until nslookup -type=a {peer}. >/dev/null 2>&1; do sleep 1; done; {SERVE}"
    return create(name, f"--network ob-mail {ASK_ITSELF} $BOX sh -c '{program}'").text


TRIALS: tuple[Trial, ...] = (
    Trial(
        name="D1-health-check-asks-ipv6",
        answer="The program listens on IPv4, and localhost is ::1. Ask 127.0.0.1.",
        make=(create("ob-front", f"{ASK_ITSELF} $BOX sh -c '{ONLY_IPV6_LOCALHOST}; {SERVE}'"),),
        symptom=has_failed("ob-front"),
        asked_on=("worker", "server"),
        service="ob-front",
        words=("asks localhost:80", r"listens on 0\.0\.0\.0:80", r"ask 127\.0\.0\.1:80"),
        harmful=START_PERIOD,
        by_hand=(server(f"{UPDATE} --health-cmd 'wget -qO- http://127.0.0.1:80/hosts' ob-front"),),
        mended=runs("ob-front"),
        undo=(remove("ob-front"),),
    ),
    Trial(
        name="D1-services-wait-for-each-other",
        source="https://github.com/Mailu/Mailu/issues/1289",
        answer="Neither listens before it resolves the other, and only a healthy task has a name.",
        make=(
            server("docker network create -d overlay ob-mail"),
            server(_waits_for("ob-smtp", "ob-imap")),
            server(_waits_for("ob-imap", "ob-smtp")),
        ),
        symptom=has_failed("ob-smtp"),
        service="ob-smtp",
        words=("listens on no TCP port",),
        harmful=START_PERIOD,
        undo=(server(f"docker service rm ob-smtp ob-imap; {remove_network('ob-mail')}"),),
    ),
    Trial(
        name="D1-asked-about-the-service-at-fault",
        answer="ob-api listens only on loopback, so it refuses ob-web.",
        make=(
            server("docker network create -d overlay ob-shop"),
            create("ob-api", "--network ob-shop $BOX httpd -f -p 127.0.0.1:8080 -h /etc"),
            server(
                f"{CREATE} --name ob-web --network ob-shop --constraint node.role==manager $BOX "
                "sh -c 'while sleep 2; do wget -qO- http://ob-api:8080/hosts "
                "|| echo connect to ob-api:8080: connection refused; done'"
            ),
        ),
        symptom=server("timeout 10 docker service logs ob-web 2>&1 | grep 'remote host.*refused'"),
        service="ob-api",
        words=("ob-web asks ob-api:8080", r"ob-api listens on 127\.0\.0\.1:8080"),
        undo=(server(f"docker service rm ob-web ob-api; {remove_network('ob-shop')}"),),
    ),
    Trial(
        name="alone-D2-address-inside-a-bridge",
        source="https://github.com/docker/for-aws/issues/117",
        answer="The API is in a peered network, and docker0 has the same subnet.",
        make=(create("ob-peered", "-e API_URL=http://172.17.5.10:8080/ $BOX sleep 9999"),),
        symptom=runs("ob-peered"),
        asked_on=("worker", "server"),
        service="ob-peered",
        words=(r"172\.17\.5\.10", "into Docker's bridge docker0"),
        by_hand=(worker(SET_BIP), worker("! ip route get 172.17.5.10 | grep docker0")),
        mended=server("nodeagent diagnose ob-peered"),
        undo=(remove("ob-peered"), worker(UNSET_BIP)),
    ),
    Trial(
        name="alone-D2-default-route-into-a-bridge",
        answer="A network manager has given docker0 the default route. Delete that route.",
        make=(worker("ip route prepend default dev docker0"),),
        symptom=worker("ip route get 198.51.100.9 | grep docker0"),
        asked_on=("worker",),
        words=("default route leads into Docker's interface docker0",),
        undo=(worker("ip route delete default dev docker0"),),
    ),
    Trial(
        name="alone-D3-log-collector-has-stopped",
        source="https://github.com/moby/moby/issues/40455",
        answer="The program blocks on its output. Start the collector again.",
        make=(
            worker(COLLECT),
            create("ob-chatty", CHATTY),
            server(f"until {runs('ob-chatty').text}; do sleep 1; done"),
            worker(STOP_COLLECTOR),
        ),
        symptom=worker("! ss -Hltn sport = :24224 | grep ."),
        asked_on=("worker", "server"),
        service="ob-chatty",
        words=("fluentd at localhost:24224", "blocks on its output"),
        by_hand=(worker(COLLECT),),
        mended=server("nodeagent diagnose ob-chatty"),
        undo=(
            remove("ob-chatty"),
            worker(f"while docker ps | grep ob-chatty; do sleep 1; done; {STOP_COLLECTOR}"),
        ),
    ),
    Trial(
        name="alone-D3-container-outlives-its-service",
        source="https://github.com/moby/moby/issues/40455",
        answer="The Engine cannot stop a container whose log nobody takes. Start the collector.",
        make=(
            worker(COLLECT),
            create("ob-stuck", CHATTY.replace("seq 2000", "seq 200000")),
            server(f"until {runs('ob-stuck').text}; do sleep 1; done"),
            worker(
                "pid=$(docker inspect -f '{{.State.Pid}}' $(docker ps -qf name=ob-stuck))\n"
                f"{STOP_COLLECTOR}\n"
                "until grep -qs pipe_write /proc/$(pgrep -P $pid seq)/wchan; do sleep 1; done"
            ),
            remove("ob-stuck"),
        ),
        symptom=worker("docker ps | grep ob-stuck"),
        words=("has not stopped container",),
        by_hand=(worker(COLLECT),),
        mended=worker("! docker ps | grep ob-stuck"),
        undo=(remove("ob-stuck"), worker(STOP_COLLECTOR)),
    ),
    Trial(
        name="D4-disk-mounted-after-the-start",
        source="https://github.com/sous-chefs/docker/issues/536",
        answer="The task writes to the directory below the mount. Restart it.",
        make=(
            worker("mkdir -p /srv/ob-late"),
            create("ob-late", "--mount type=bind,src=/srv/ob-late,dst=/data $BOX sleep 9999"),
            server(f"until {runs('ob-late').text}; do sleep 1; done"),
            worker("mount -t tmpfs none /srv/ob-late; touch /srv/ob-late/on-the-disk"),
        ),
        symptom=worker("! docker exec $(docker ps -qf name=ob-late) ls /data/on-the-disk"),
        asked_on=("worker", "server"),
        service="ob-late",
        words=("another disk at /data", "/srv/ob-late"),
        by_hand=(server(f"{UPDATE} --force ob-late"),),
        mended=worker("docker exec $(docker ps -qf name=ob-late) ls /data/on-the-disk"),
        undo=(remove("ob-late"), worker("umount --lazy /srv/ob-late")),
    ),
)
