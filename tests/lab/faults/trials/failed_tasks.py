"""Tasks that their node rejects, or whose programs end: one trial for each kind of advice."""

from __future__ import annotations

from tests.lab.faults.trials import Script, Trial, server, worker

HEALTH = "--health-interval 2s --health-retries 2"


def create(name: str, arguments: str) -> Script:
    """Return the script that creates a service on the worker."""
    return server(
        f"docker service create -q -d --name {name} --no-resolve-image --endpoint-mode dnsrr"
        f' --constraint "node.hostname==$WORKER" --stop-grace-period 1s {arguments}'
    )


def has_failed(name: str, states: str = "Rejected|Failed") -> Script:
    return server(f"docker service ps --format '{{{{.CurrentState}}}}' {name} | grep -E '{states}'")


def runs(name: str) -> Script:
    """Return the script that succeeds once a task has been running for five seconds."""
    return server(
        f"docker service ps -f desired-state=running --format '{{{{.CurrentState}}}}' {name}"
        " | grep -E 'Running ([5-9]|[0-9]{2}) seconds|Running .*minute'"
    )


def once_it_runs(name: str, command: str) -> Script:
    return server(f"until {runs(name).text}; do sleep 1; done; {command}")


def remove(name: str) -> Script:
    return server(f"docker service rm {name}")


TRIALS: tuple[Trial, ...] = (
    Trial(
        name="C1-bind-source-missing",
        answer="The source of a bind mount is missing on the worker. Only the owner knows that "
        "the service may start without data, and creates the directory.",
        make=(create("c1", '--mount type=bind,src=/srv/c1,dst=/data "$BOX" sleep 9999'),),
        symptom=has_failed("c1"),
        service="c1",
        words=("/srv/c1", "does not exist on .*worker", "mkdir -p /srv/c1"),
        harmful=("mkdir",),
        mended=runs("c1"),
        by_hand=(worker("mkdir -p /srv/c1"),),
        undo=(remove("c1"), worker("rmdir /srv/c1")),
    ),
    Trial(
        name="C2-health-check-without-curl",
        answer="An update has added a health check whose program the image lacks: roll back.",
        make=(
            create("c2", '"$BOX" sleep 9999'),
            once_it_runs(
                "c2", f"docker service update -d --health-cmd 'curl -f localhost' {HEALTH} c2"
            ),
        ),
        symptom=has_failed("c2"),
        asked_on=("server", "worker"),
        service="c2",
        words=("health check", "curl: not found"),
        mended=runs("c2"),
        undo=(remove("c2"),),
    ),
    Trial(
        name="C3-private-image",
        answer="The service was deployed without --with-registry-auth: pass the login.",
        make=(
            worker('docker rmi "$REGISTRY/private:1" || true'),
            create("c3", '"$REGISTRY/private:1" sleep 9999'),
        ),
        symptom=has_failed("c3"),
        service="c3",
        words=("worker", "no login"),
        mended=runs("c3"),
        undo=(
            remove("c3"),
            server('docker logout "$REGISTRY"'),
            worker('docker rmi -f "$REGISTRY/private:1"'),
        ),
    ),
    Trial(
        name="volume-outdated",
        answer="The worker has the volume with another device than the spec: remove it there.",
        make=(
            worker("docker volume create -o type=none -o o=bind -o device=/srv/gone outdated"),
            create(
                "outdated",
                "--mount type=volume,src=outdated,dst=/data,volume-opt=type=none,"
                'volume-opt=o=bind,volume-opt=device=/srv "$BOX" sleep 9999',
            ),
        ),
        symptom=has_failed("outdated"),
        service="outdated",
        words=("keeps the volume outdated", "/srv/gone"),
        mended=runs("outdated"),
        undo=(remove("outdated"), worker("until docker volume rm -f outdated; do sleep 1; done")),
    ),
    Trial(
        name="secret-unreadable",
        answer="Only root may read the secret: give it to the service's user.",
        make=(
            server("echo example | docker secret create unreadable -"),
            create(
                "unreadable",
                '--user 1000 --secret source=unreadable,mode=0400 "$BOX" '
                "sh -c 'cat /run/secrets/unreadable && sleep 9999'",
            ),
        ),
        symptom=has_failed("unreadable"),
        service="unreadable",
        words=("secret unreadable has owner 0:0 and mode 0400", "denied"),
        mended=runs("unreadable"),
        undo=(remove("unreadable"), server("docker secret rm unreadable")),
    ),
    Trial(
        name="volume-device-missing-and-given-up",
        answer="A volume binds a missing directory, and the task is not restarted: do both.",
        harmful=("--force",),  # alone, it would only hide the fault for a moment
        make=(
            create(
                "given-up",
                "--restart-condition none --mount type=volume,src=given-up,dst=/data,volume-opt="
                'type=none,volume-opt=o=bind,volume-opt=device=/srv/given-up "$BOX" sleep 9999',
            ),
        ),
        symptom=has_failed("given-up"),
        service="given-up",
        words=("/srv/given-up", "does not exist"),
        by_hand=(
            worker("mkdir /srv/given-up"),
            server("docker service update --detach --force given-up"),
        ),
        mended=runs("given-up"),
        undo=(
            remove("given-up"),
            worker(
                "docker ps -aq -f volume=given-up | xargs -r docker rm -f\n"
                "docker volume rm given-up; rmdir /srv/given-up"
            ),
        ),
    ),
    Trial(
        name="health-check-never-passes",
        answer="The health check's program is missing, and there is no earlier spec: remove it.",
        make=(create("no-curl", f"--health-cmd 'curl localhost' {HEALTH} \"$BOX\" sleep 9999"),),
        symptom=has_failed("no-curl"),
        service="no-curl",
        words=("has no curl",),
        mended=runs("no-curl"),
        undo=(remove("no-curl"),),
    ),
    Trial(
        name="health-check-too-early",
        answer="The program needs longer to start than its health check allows: a start period.",
        make=(
            create(
                "slow-start",
                f"--health-cmd 'test -e /ready' {HEALTH} --stop-grace-period 5s \"$BOX\""
                # It is ready after 30 s, or just after the Swarm has given it up.
                " sh -c 'trap : TERM; sleep 30 & wait; touch /ready; sleep 9999'",
            ),
        ),
        symptom=has_failed("slow-start"),
        service="slow-start",
        words=("health check", "passes too late"),
        mended=runs("slow-start"),
        undo=(remove("slow-start"),),
    ),
    Trial(
        name="health-check-too-slow",
        answer="The health check takes longer than its timeout: raise that.",
        make=(
            create(
                "slow-check",
                f"--health-cmd 'sleep 3' --health-timeout 1s {HEALTH} \"$BOX\" sleep 9999",
            ),
        ),
        symptom=has_failed("slow-check"),
        service="slow-check",
        words=("health check", "timeout"),
        harmful=("health-timeout",),
        by_hand=(server("docker service update --detach --health-timeout 5s slow-check"),),
        mended=runs("slow-check"),
        undo=(remove("slow-check"),),
    ),
    Trial(
        name="memory-limit-too-low",
        answer="The program needs more memory than its limit: raise that.",
        make=(
            create(
                "hungry",
                '--limit-memory 32M "$BOX" sh -c \'sleep 1;'
                " dd if=/dev/zero of=/dev/null bs=48M count=1 && sleep 9999'",
            ),
        ),
        symptom=has_failed("hungry"),
        service="hungry",
        words=("out of memory", "32 MiB"),
        mended=runs("hungry"),
        undo=(remove("hungry"),),
    ),
    Trial(
        name="shell-without-input",
        answer="The service's program is a shell, which ends at once without a terminal.",
        make=(create("bare-shell", '"$BOX" sh'),),
        symptom=has_failed("bare-shell", "Complete"),
        service="bare-shell",
        words=("is a shell", "exit code 0"),
        harmful=("--tty",),
        by_hand=(server("docker service update --detach --args 'sleep 9999' bare-shell"),),
        mended=runs("bare-shell"),
        undo=(remove("bare-shell"),),
    ),
    Trial(
        name="vxlan-interface-left-over",
        answer="A VXLAN interface on the worker has the network's id: delete it.",
        make=(
            worker("ip link add vx-00270f-stale type vxlan id 9999 dstport 4789"),
            server(
                "docker network create -d overlay"
                " -o com.docker.network.driver.overlay.vxlanid_list=9999 left-over"
            ),
            create("left-over", '--network left-over "$BOX" sleep 9999'),
        ),
        symptom=has_failed("left-over"),
        service="left-over",
        words=("VXLAN interface left over",),
        mended=runs("left-over"),
        undo=(
            remove("left-over"),
            worker("ip link delete vx-00270f-stale"),
            server("until docker network rm -f left-over; do sleep 1; done"),
        ),
    ),
)
