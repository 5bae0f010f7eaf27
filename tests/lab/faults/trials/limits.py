"""Limits that are reached. Those of the whole kernel are left out: the lab's machines share it."""

from __future__ import annotations

from tests.lab.faults.trials import Trial, server

SERVICE = "docker service create --detach --endpoint-mode dnsrr --constraint node.hostname==$SERVER"
RUN = "docker run --detach --network none"
ENGINE_PID = "$(systemctl show --value -p MainPID docker)"
FORKS = "sh -c '(while :; do sleep 9999 & done); exec sleep 9999'"
FILLS_SHM = "sh -c 'dd if=/dev/zero of=/dev/shm/big bs=1M count=70; exec sleep 9999'"
OPENS_FILES = "sh -c 'exec 3</ 4</ 5</ 6</ 7</ 8</; exec 9</ sleep 9999'"
OUTGROWS = "sh -c 'while :; do dd </dev/zero >/dev/null bs=48M count=1 && touch /ok; sleep 3; done'"
SHRINKS_RUN = "mount -o remount,size=$(($(df -k --output=used /run | tail -1) + 8192))k /run"
WRITES_TO_RUN = "head -c 12m /dev/zero >>/run/ballast"


def task(service: str) -> str:
    return f"$(docker ps -q --filter label=com.docker.swarm.service.name={service})"


def _has_shm_left(container: str) -> str:
    return f"docker exec {container} dd if=/dev/zero of=/dev/shm/more bs=4k count=1"


TRIALS: tuple[Trial, ...] = (
    Trial(
        name="limits-tasks-of-a-service",
        answer="it has reached --limit-pids; raise it",
        make=(server(f"{SERVICE} --name limits-pids --limit-pids 12 $BOX {FORKS}"),),
        symptom=server(f"docker logs {task('limits-pids')} 2>&1 | grep -q fork"),
        service="limits-pids",
        words=("service limits-pids", "processes", "of 12"),
        mended=server(f"[ $(docker top {task('limits-pids')} | wc -l) -gt 20 ]"),
        undo=(server("docker service rm limits-pids"),),
    ),
    Trial(
        name="limits-shm-of-a-service",
        answer="its /dev/shm is full; mount a larger one",
        make=(server(f"{SERVICE} --name limits-shm $BOX {FILLS_SHM}"),),
        symptom=server(f"docker logs {task('limits-shm')} 2>&1 | grep -q 'No space'"),
        service="limits-shm",
        words=("/dev/shm of service limits-shm is full", "/dev/shm/big"),
        mended=server(_has_shm_left(task("limits-shm"))),
        undo=(server("docker service rm limits-shm"),),
    ),
    Trial(
        name="alone-limits-shm-of-a-container",
        answer="its /dev/shm is full; enlarge it",
        make=(server(f"{RUN} --name limits-shm --shm-size 1m $BOX {FILLS_SHM}"),),
        symptom=server("docker logs limits-shm 2>&1 | grep -q 'No space'"),
        words=("/dev/shm of container limits-shm is full",),
        mended=server(_has_shm_left("limits-shm")),
        undo=(server("docker rm -f limits-shm"),),
    ),
    Trial(
        name="alone-limits-run-is-full",
        answer="the machine's /run is full; enlarge it",
        make=(server(f"nodeagent pause a trial; {SHRINKS_RUN}"),),
        symptom=server(f"! {WRITES_TO_RUN}"),
        words=("/run is full", "/run/ballast"),
        mended=server(WRITES_TO_RUN),
        undo=(server("rm /run/ballast; mount -o remount,size=20% /run; nodeagent resume"),),
    ),
    Trial(
        name="alone-limits-a-killed-child",
        answer="a child is killed at the container's memory limit; raise it",
        make=(server(f"{RUN} --name limits-memory -m 16m --memory-swap 16m $BOX {OUTGROWS}"),),
        symptom=server("docker logs limits-memory 2>&1 | grep -q Killed"),
        words=("container limits-memory", "16 MiB", "killed"),
        mended=server("docker exec limits-memory ls /ok"),
        undo=(server("docker rm -f limits-memory"),),
    ),
    Trial(
        name="alone-limits-open-files-of-a-container",
        answer="it has as many files open as its ulimit allows; raise it",
        make=(
            server(f"{RUN} --name limits-files $BOX {OPENS_FILES}"),
            server("prlimit --pid $(docker inspect -f {{.State.Pid}} limits-files) --nofile=10:"),
        ),
        symptom=server("ls /proc/$(docker inspect -f {{.State.Pid}} limits-files)/fd/9"),
        words=("container limits-files", "open files", "10 of 10"),
        mended=server("docker exec limits-files grep 'open files *16384' /proc/1/limits"),
        undo=(server("docker rm -f limits-files"),),
    ),
    Trial(
        name="alone-limits-open-files-of-the-engine",
        answer="dockerd can open no more files; raise LimitNOFILE",
        make=(server(f"prlimit --pid {ENGINE_PID} --nofile=16:"),),
        symptom=server("! timeout 3 docker ps"),
        words=("docker.service", "LimitNOFILE", "of 16"),
        mended=server("timeout 3 docker ps"),
        undo=(
            server(
                f"prlimit --pid {ENGINE_PID} --nofile=16384:\n"
                "rm /etc/systemd/system/docker.service.d/zz-LimitNOFILE.conf\n"
                "systemctl daemon-reload"
            ),
        ),
    ),
    Trial(
        name="alone-limits-address-pools",
        answer="networks that nothing uses have taken all subnets; remove them",
        make=(server("for n in $(seq 32); do docker network create limits-$n || break; done"),),
        symptom=server("! docker network create limits-more"),
        words=("address pool", "31 of 31"),
        mended=server("docker network create limits-more"),
        by_hand=(server("docker network rm limits-1"),),
        undo=(server("docker network rm $(docker network ls -q --filter name=limits-)"),),
    ),
    Trial(
        name="alone-limits-ephemeral-ports",
        answer="connections to one destination have taken all ephemeral ports; widen the range",
        make=(
            server(
                f"{RUN} --name limits-ports --sysctl net.ipv4.ip_local_port_range='40000 40009' "
                "$BOX sh -c 'nc -ll -p 80 -e sleep 9999 & sleep 1; "
                "for n in $(seq 12); do sleep 9999 | nc 127.0.0.1 80 & done; wait'"
            ),
        ),
        symptom=server("docker logs limits-ports 2>&1 | grep -q -i address"),
        words=("container limits-ports", "ephemeral ports", "127.0.0.1:80"),
        mended=server("docker exec limits-ports nc 127.0.0.1 80 -e true"),
        undo=(server("docker rm -f limits-ports"),),
    ),
)
