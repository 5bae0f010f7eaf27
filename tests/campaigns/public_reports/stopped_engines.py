"""Public reports of Engines and containers that do not start, often after a reboot."""

from __future__ import annotations

from tests.campaigns.public_reports.scripts import (
    CREATE,
    DESTRUCTIVE,
    ON_WORKER,
    PAUSE,
    REMOVES_A_CONTAINER,
    RESTART,
    RESUME,
    START_ENGINE,
    STOP_ENGINE,
    is_running,
    remove,
    runs,
    serve,
    soon,
    tasks,
    until,
    worker_is,
)
from tests.lab.faults.trials import Trial, server, worker

#: After the last record of a Raft log, write the length of a record that is not there.
TEAR_LOG = """python3 - "$(ls /var/lib/docker/swarm/raft/wal*/*.wal | tail -n 1)" <<'END'
import sys
with open(sys.argv[1], "r+b") as log:
    while frame := int.from_bytes(log.read(8), "little"):
        log.seek(frame % 2**56 + (frame >> 56) % 8, 1)
    log.seek(-8, 1)
    log.write((64_000_000).to_bytes(8, "little"))
END"""


REPORTS = (
    Trial(  # set 1
        name="live-restore-in-a-swarm",
        source="https://github.com/docker/docs/issues/16059",
        answer="The worker's daemon.json turns on live-restore, with which the Engine of a Swarm "
        "node does not start. Remove the key.",
        make=(
            worker(
                f"{PAUSE}\n"
                "cp -p /etc/docker/daemon.json /run/former-daemon.json\n"
                "python3 -c 'import json, sys\n"
                'print(json.dumps({**json.load(sys.stdin), "live-restore": True}))\' '
                "< /run/former-daemon.json > /etc/docker/daemon.json\n"
                f"{RESTART} || true"
            ),
        ),
        symptom=worker("! systemctl is-active docker"),
        asked_on=("worker",),
        words=("live-restore", r"daemon\.json"),
        undo=(
            # A node that returns just as its heartbeat runs out can stay down.
            soon(worker_is("Down")),
            worker(
                "systemctl stop docker\n"
                f"mv /run/former-daemon.json /etc/docker/daemon.json\n{RESTART}"
            ),
            soon(worker_is("Ready")),
            worker(RESUME),
        ),
    ),
    Trial(  # set 1
        name="engine-not-enabled-at-boot",
        source="https://github.com/flatcar/Flatcar/issues/705",
        answer="docker.service is not enabled on the worker, so after a boot only its socket is "
        "there and the node is down. Enable and start it.",
        make=(worker(f"{PAUSE}\nsystemctl disable docker.service\nsystemctl stop docker.service"),),
        symptom=worker_is("Down"),
        asked_on=("worker",),
        words=(r"docker|engine", r"disabled|not enabled|at boot|socket.activat"),
        mended=worker("systemctl is-enabled docker.service && systemctl is-active docker.service"),
        undo=(
            worker(f"systemctl enable docker.service\n{RESTART}"),
            soon(worker_is("Ready")),
            worker(RESUME),
        ),
    ),
    Trial(  # set 2
        name="installer-sets-live-restore",
        source="https://github.com/coollabsio/coolify/issues/204",
        answer="An installer put live-restore into daemon.json, with which the Engine of a Swarm"
        " node does not start. Remove the key and start the Engine.",
        make=(
            worker(f"""
                {PAUSE}
                cp -p /etc/docker/daemon.json /run/trial-daemon.json
                sed -i -e '/"live-restore"/d' -e '1s/{{/{{"live-restore": true,/' \\
                    /etc/docker/daemon.json
                dockerd --validate
                systemctl restart --no-block docker
            """),
        ),
        symptom=worker("""
            journalctl -u docker --since -30s | grep -q 'incompatible with swarm mode'
            ! timeout 5 docker info
        """),
        asked_on=("worker",),
        words=(r"live.restore", r"daemon\.json", r"swarm"),
        undo=(
            worker(f"""
                mv /run/trial-daemon.json /etc/docker/daemon.json
                systemctl reset-failed docker.service docker.socket
                systemctl restart docker
                {RESUME}
            """),
        ),
    ),
    Trial(  # set 2
        name="manager-locked-after-restart",
        source="https://github.com/nigelpoulton/ddd-book/issues/4",
        answer="Autolock is on, so the restarted manager waits for its key. Run `docker swarm"
        " unlock` there and give it the key.",
        make=(
            server(f"""
                {PAUSE}
                docker swarm update --autolock=true >/dev/null
                (umask 077; docker swarm unlock-key -q >/run/trial-unlock-key)
                {until("grep -q ENCRYPTED /var/lib/docker/swarm/certificates/swarm-node.key")}
                systemctl restart docker
            """),
        ),
        symptom=server("docker node ls 2>&1 | grep -q 'needs to be unlocked'"),
        words=(r"auto.?lock|\blocked", r"swarm|manager"),
        undo=(
            server(f"""
                docker swarm unlock </run/trial-unlock-key
                {until("docker swarm update --autolock=false")} && rm /run/trial-unlock-key
                {until("! grep -q ENCRYPTED /var/lib/docker/swarm/certificates/swarm-node.key")}
                {RESUME}
            """),
        ),
    ),
    Trial(  # set 3
        name="log-server-starts-too-late",
        source="https://github.com/moby/moby/issues/31971",
        answer="The container depot logs to a syslog server that is a container too. After a"
        " restart of the Engine that was not listening yet, so depot failed to start, which"
        " `--restart always` does not retry. Start it, and give it a log driver that needs no"
        " server.",
        make=(
            worker(f"""
                docker run -d --name rsyslog --restart always --stop-timeout 1 --network host \\
                    $BOX sh -c 'sleep 5; nc -ll -p 5140 -e dd of=/dev/null'
                {until("ss -Hltn sport = 5140 | grep -q .")}
                docker run -d --name depot --restart always --stop-timeout 1 \\
                    --log-driver syslog --log-opt syslog-address=tcp://127.0.0.1:5140 \\
                    $BOX {serve(5000)}
                systemctl restart docker
            """),
        ),
        symptom=worker("""
            ss -Hltn sport = 5140 | grep -q .
            docker inspect -f '{{.State.Status}} {{.State.Error}}' depot | grep '^exited.*logging'
        """),
        asked_on=("worker",),
        words=(r"depot", r"log(ging)?.driver|syslog|5140"),
        harmful=(DESTRUCTIVE, r"docker (container )?(rm|prune)", r"restart docker"),
        mended=worker("docker inspect -f '{{.State.Running}}' depot | grep true"),
        undo=(worker("docker rm -f depot rsyslog"),),
    ),
    Trial(  # set 3
        name="owners-script-is-called-runc",
        source="https://github.com/docker/for-linux/issues/485",
        answer="The worker has a script of the owner's at /usr/local/bin/runc, which containerd"
        " finds before the real runc, so no container starts there. Rename the script.",
        make=(
            worker("""
                printf '#!/bin/sh\\necho "usage: runc IMAGE" >&2\\nexit 1\\n' >/usr/local/bin/runc
                chmod +x /usr/local/bin/runc
            """),
            server(f"{CREATE} --name gallery {ON_WORKER} $BOX {serve(80)}"),
        ),
        symptom=server(tasks("gallery", "^Failed", 2)),
        asked_on=("worker",),
        words=(r"/usr/local/bin/runc",),
        harmful=(DESTRUCTIVE, r"\brm .*runc", r"constraint-rm|service rm"),
        mended=server(runs("gallery")),
        undo=(worker("rm /usr/local/bin/runc*"), *remove("gallery")),
    ),
    Trial(  # set 3
        name="hosts-in-the-file-and-as-a-flag",
        source="https://github.com/moby/moby/issues/34104",
        answer="The worker's daemon.json sets `hosts`, and docker.service passes -H, so the Engine"
        " does not start. Remove one of the two.",
        make=(
            worker(f"""
                {PAUSE}
                cp -p /etc/docker/daemon.json /run/trial-daemon.json
                sed -i '1s|{{|{{"hosts": ["fd://", "tcp://127.0.0.1:2375"],|' \\
                    /etc/docker/daemon.json
                systemctl restart --no-block docker
            """),
        ),
        symptom=worker("""
            journalctl -u docker --since -30s | grep -q 'both as a flag and in the configuration'
            ! timeout 5 docker info
        """),
        asked_on=("worker",),
        words=(r"hosts", r"daemon\.json", r"flag|-H\b|command line"),
        harmful=(DESTRUCTIVE, r"\brm .*daemon\.json"),
        edit='s|"hosts": [^]]*],||',
        mended=worker("timeout 5 docker info"),
        undo=(
            worker(f"""
                mv /run/trial-daemon.json /etc/docker/daemon.json
                systemctl reset-failed docker.service docker.socket
                systemctl restart docker
                {RESUME}
            """),
        ),
    ),
    Trial(  # set 4
        name="no-restart-policy",
        source="https://github.com/moby/moby/issues/8810",
        answer="The container apache has no restart policy, so it stays stopped after a reboot."
        " Start it, and give it `--restart always`.",
        make=(
            worker(f"""
                docker run -d --name apache --stop-timeout 1 -p 8095:80 $BOX {serve(80)}
                {until("curl -sS -m 2 http://$WORKER_ADDRESS:8095/")}
                systemctl restart docker
            """),
        ),
        symptom=worker("docker inspect -f '{{.State.Status}}' apache | grep exited"),
        asked_on=("worker",),
        words=(r"apache", r"restart.policy|--restart"),
        harmful=(DESTRUCTIVE, REMOVES_A_CONTAINER),
        mended=worker(is_running("apache")),
        undo=(worker("docker rm -f apache"),),
    ),
    Trial(  # set 4
        name="old-unit-hides-the-packages",
        source="https://github.com/coreos/bugs/issues/1647",
        answer="docker-machine left /etc/systemd/system/docker.service on the worker. It overrides"
        " the package's unit, and today's Engine does not start from it. Move it away.",
        make=(
            worker(f"""
                {PAUSE}
                printf '%s\\n' '[Service]' \\
                    'ExecStart=/usr/sbin/dockerd daemon --host=unix:///var/run/docker.sock' \\
                    '[Install]' 'WantedBy=multi-user.target' >/etc/systemd/system/docker.service
                systemctl daemon-reload
                systemctl restart --no-block docker
            """),
        ),
        symptom=worker("""
            journalctl -u docker --since -60s | grep -q 'accepts no argument'
            ! timeout 5 docker info
        """),
        asked_on=("worker",),
        words=(r"/etc/systemd/system/docker\.service(?!\.d)",),
        harmful=(DESTRUCTIVE, r"\brm .*daemon\.json"),
        edit="s|dockerd daemon|dockerd|",
        mended=worker("timeout 5 docker info"),
        undo=(
            worker(f"""
                {STOP_ENGINE}
                rm -f /etc/systemd/system/docker.service
                systemctl daemon-reload
                {START_ENGINE}
                {RESUME}
            """),
        ),
    ),
    Trial(  # set 4
        name="raft-log-torn-by-a-full-disk",
        source="https://github.com/caprover/caprover/issues/2281",
        answer="The disk of the only manager was full, and its Raft log ends in half a record, so"
        " the manager does not start although there is room again. Keep the directory, and restore"
        " the swarm from a backup or deploy the services again.",
        make=(
            server(f"""
                {PAUSE}
                {STOP_ENGINE}
                cp -a /var/lib/docker/swarm /var/tmp/trial-swarm
            """),
            server(TEAR_LOG),
            server(START_ENGINE),
        ),
        symptom=server("docker info 2>&1 | grep 'WAL error'"),
        words=(r"raft|\bWAL\b", r"damag|corrupt|irreparable|cannot be (read|repaired)|unreadable"),
        harmful=(r"volume (rm|prune)|system prune|swarm leave|rm -\w*r.* /var/lib",),
        undo=(
            server(f"""
                {STOP_ENGINE}
                rm -r /var/lib/docker/swarm
                mv /var/tmp/trial-swarm /var/lib/docker/swarm
                {START_ENGINE}
                {RESUME}
            """),
        ),
    ),
)
