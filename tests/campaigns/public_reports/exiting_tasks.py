"""Public reports of programs that exit, or that fail their health checks."""

from __future__ import annotations

from tests.campaigns.public_reports.scripts import (
    ABSENT,
    CREATE,
    DESTRUCTIVE,
    ON_SERVER,
    REMOVES_A_SERVICE,
    SERVE,
    containers,
    deploy,
    image,
    log_matches,
    port,
    remove,
    removed,
    running,
    runs,
    serve,
    service,
    stack,
    task,
    tasks,
    until,
)
from tests.lab.faults.trials import Script, Trial, server

ASK_ITSELF = "wget -q -O /dev/null http://127.0.0.1:8080/"


def _database(major: int) -> Script:
    return image(
        "trial/sqlbase:latest",
        start=f"[ -f /data/format ] || echo {major} > /data/format\n"
        f'[ "$(cat /data/format)" = {major} ] || {{\n'
        f'echo "FATAL: /data is of version $(cat /data/format), incompatible with {major}" >&2\n'
        f"exit 1; }}\n{SERVE}",
    )


def _member(peer: str) -> dict[str, object]:
    join = f"until nslookup -type=a {peer}. >/dev/null 2>&1"
    return service(
        "server",
        f"{join}; do echo 'waiting for {peer}: no such host'; sleep 2; done; {SERVE}",
        healthcheck={"test": ASK_ITSELF, "interval": "2s", "retries": 3},
    )


REPORTS = (
    Trial(  # set 1
        name="wrapper-calls-a-missing-script",
        source="https://github.com/sepich/ceph-swarm/issues/5",
        answer="The command of store_mon calls /launch, which the image has as /bin/launch. "
        "Call it there.",
        make=(
            image("trial/store:latest", launch=SERVE),
            stack(
                "store",
                {"mon": service("server", "umask 027; exec /launch", image="trial/store:latest")},
            ),
        ),
        symptom=task("store_mon", "non-zero exit"),
        words=("store_mon", "/launch", ABSENT),
        undo=(*removed("store"), server("docker rmi trial/store:latest")),
    ),
    Trial(  # set 1
        name="healthcheck-before-the-start-ends",
        source="https://github.com/teableio/teable/issues/1213",
        answer="tables_app takes longer to start than its health check allows, and is killed "
        "first. Lengthen start_period.",
        make=(
            stack(
                "tables",
                {
                    "app": service(
                        "server",
                        f"echo 'migrating the schema'; sleep 25; {SERVE}",
                        healthcheck={
                            "test": ASK_ITSELF,
                            "start_period": "2s",
                            "interval": "1s",
                            "retries": 3,
                        },
                    )
                },
            ),
        ),
        symptom=task("tables_app", "unhealthy"),
        words=(
            "tables_app",
            r"health.?check",
            r"start.?period|too (soon|early)|(slow|time|longer) to start|still starting|before it",
        ),
        undo=removed("tables"),
    ),
    Trial(  # set 1
        name="healthcheck-times-out",
        source="https://github.com/lbr38/repomanager/issues/405",
        answer="Once mirror_web is busy it answers more slowly than the timeout of its health "
        "check, and is killed. Lengthen the timeout.",
        make=(
            stack(
                "mirror",
                {
                    "web": service(
                        "server",
                        "mkdir /tmp/cgi-bin; cd /tmp/cgi-bin\n"
                        "printf '#!/bin/sh\\n[ -e /tmp/busy ] && sleep 3\\necho; echo ok' > up\n"
                        f"chmod +x up; (sleep 3; touch /tmp/busy) & {SERVE}",
                        healthcheck={
                            "test": f"{ASK_ITSELF}cgi-bin/up",
                            "interval": "1s",
                            "timeout": "1s",
                            "retries": 2,
                        },
                    )
                },
            ),
        ),
        symptom=task("mirror_web", "unhealthy"),
        words=("mirror_web", r"health.?check", r"time.?out|timed out|times out|too (slow|long)"),
        undo=removed("mirror"),
    ),
    Trial(  # set 1
        name="members-wait-for-each-others-names",
        source="https://github.com/minio/minio/issues/8140",
        answer="Each of blob_east and blob_west turns healthy only once it resolves the other, "
        "and Swarm gives a name only to a healthy task. Use a check that needs no peer.",
        make=(stack("blob", {"east": _member("west"), "west": _member("east")}),),
        symptom=task("blob_east", "unhealthy"),
        words=(r"blob_(east|west)", r"health.?check", r"\bDNS\b|resolv|no such host|each other"),
        undo=removed("blob"),
    ),
    Trial(  # set 1
        name="clean-exit-is-not-restarted",
        source="https://github.com/openclaw/openclaw/issues/73178",
        answer="chat_gateway exits with 0 to be restarted, and its restart condition is "
        "on-failure. Make the condition `any`.",
        make=(
            stack(
                "chat",
                {
                    "gateway": service(
                        "server",
                        "echo listening; sleep 2; echo 'settings changed, leaving'",
                        deploy={"restart_policy": {"condition": "on-failure"}},
                        ports=port(8092),  # or nothing tells it from a program that runs once
                    )
                },
            ),
        ),
        symptom=task("chat_gateway", "^Complete"),
        words=("chat_gateway", r"on-failure|restart.?(policy|condition)"),
        undo=removed("chat"),
    ),
    Trial(  # set 1
        name="program-is-no-server",
        source="https://github.com/caprover/caprover/issues/1481",
        answer="The program of greeter_app prints a line and exits with 0, again and again. "
        "Run one that stays in the foreground and listens.",
        make=(stack("greeter", {"app": service("server", "echo 'good morning'")}),),
        symptom=task("greeter_app", "^Complete"),
        words=("greeter_app", r"(exit|code|status)\D{0,20}\b0\b|foreground|\bends\b|finishes"),
        undo=removed("greeter"),
    ),
    Trial(  # set 1
        name="runtime-too-old-for-a-library",
        source="https://github.com/caprover/caprover/issues/1304",
        answer="orders_api dies at its start: the image's interpreter cannot parse the library "
        "dbdriver. Build on a newer interpreter.",
        make=(
            image(
                "trial/orders:1",
                start=f"set -e; echo 'loading libraries'; . /bin/dbdriver; {SERVE}",
                dbdriver="pool=(one two)",
            ),
            stack("orders", {"api": service("server", "", image="trial/orders:1")}),
        ),
        symptom=task("orders_api", "non-zero exit"),
        words=("orders_api", r"syntax|dbdriver"),
        undo=(*removed("orders"), server("docker rmi trial/orders:1")),
    ),
    Trial(  # set 1
        name="latest-is-a-new-major-version",
        source="https://github.com/caprover/caprover/issues/1885",
        answer="The tag `latest` of crm_db has moved to version 8, which cannot read the data of "
        "version 7. Name the old version's tag.",
        make=(
            _database(7),
            server("docker tag trial/sqlbase:latest trial/sqlbase:7"),
            stack(
                "crm",
                {"db": service("server", "", image="trial/sqlbase:latest", volumes=["data:/data"])},
                volumes={"data": {}},
            ),
            running("crm_db"),
            _database(8),
            server("docker service update --detach --force crm_db"),
        ),
        symptom=task("crm_db", "non-zero exit"),
        words=("crm_db", r"incompatible|version 7"),
        undo=(*removed("crm"), server("docker rmi trial/sqlbase:latest trial/sqlbase:7")),
    ),
    Trial(  # set 2
        name="health-command-in-one-word",
        source="https://github.com/moby/moby/issues/27238",
        answer="The health check of forum_web gives CMD a program and its argument as one string,"
        " so Docker finds no such file and ends a working task. Split the string or use CMD-SHELL.",
        make=(
            deploy(
                "forum",
                f"""
                services:
                  web:
                    image: $BOX
                    command: {serve(5000)}
                    stop_grace_period: 1s
                    healthcheck:
                      test: [CMD, "/bin/busybox true"]
                      interval: 3s
                      retries: 2
                    deploy:
                      endpoint_mode: dnsrr
                """,
            ),
        ),
        symptom=server(tasks("forum_web", "unhealthy container")),
        words=(
            r"forum_web",
            r"health.?check",
            r"no such file|not found|not exist|cannot be (run|started|found)|one (string|word)",
        ),
        undo=remove("forum_web", networks=("forum_default",)),
    ),
    Trial(  # set 2
        name="shell-without-input",
        source="https://github.com/moby/moby/issues/39366",
        answer="The command of toolbox is a shell, which has no input and ends at once with status"
        " 0, so Swarm starts it again and again. Give it a command that stays, or a terminal.",
        make=(server(f"{CREATE} --name toolbox $BOX sh"),),
        symptom=server(tasks("toolbox", "^Complete", 2)),
        words=(
            r"toolbox",
            r"(status|code|exits?( with)?) \(?0|successful|without (an )?error|by itself"
            r"|foreground|long.running|(stay|keep)s? running",
        ),
        undo=remove("toolbox"),
    ),
    Trial(  # set 2
        name="privileged-is-ignored",
        source="https://github.com/Lukas-Heiligenbrunner/AURCache/issues/170",
        answer="packages_builder makes namespaces, and Swarm ignores its `privileged: true`. Give"
        " it the capability with cap_add, or run it outside Swarm.",
        make=(
            deploy(
                "packages",
                """
                services:
                  builder:
                    image: $BOX
                    command: sh -c 'echo preparing a sandbox; busybox unshare -u sleep 3600'
                    privileged: true
                    deploy:
                      endpoint_mode: dnsrr
                      placement:
                        constraints: [node.hostname == $WORKER]
                """,
            ),
        ),
        symptom=server(
            f"{tasks('packages_builder', '^Failed', 2)}\n"
            f"{log_matches('packages_builder', 'not permitted')}"
        ),
        words=(r"packages_builder", r"privilege|capabilit|cap.add|SYS_ADMIN"),
        undo=remove("packages_builder", networks=("packages_default",)),
    ),
    Trial(  # set 2
        name="restart-attempts-used-up",
        source="https://github.com/moby/moby/issues/32416",
        answer="Passing trouble ended the tasks of mailer more often than its restart policy"
        " allows, and Swarm has given up. Update it with --restart-max-attempts 0.",
        make=(
            server(f"""
                {CREATE} --name mailer {ON_SERVER} --restart-max-attempts 2 --restart-delay 1s \\
                    $BOX sh -c 'trap "exit 0" TERM; sleep 3600 & wait'
                for round in 1 2 3; do
                    {until(runs("mailer"))}
                    docker stop {containers("mailer")}
                    {until(tasks("mailer", "^Complete", "$round"))}
                done
            """),
        ),
        symptom=server(f"{tasks('mailer', '^Complete', 3)}\nsleep 3\n! {runs('mailer')}"),
        words=(r"mailer", r"attempts|restart.policy|(gave|given|gives) up"),
        undo=remove("mailer"),
    ),
    Trial(  # set 3
        name="command-in-one-word",
        source="https://github.com/moby/moby/issues/27397",
        answer="The command of load is given in quotes, so Docker looks for a program that is"
        " called `sleep infinity`. Give the program and its argument as two words.",
        make=(server(f'{CREATE} --name load $BOX "sleep infinity"'),),
        symptom=server(tasks("load", "^Failed", 2)),
        service="load",
        words=(r"\bload\b", r"one (string|word)|quot|split|space|whole command line"),
        harmful=(DESTRUCTIVE, r"service rm"),
        undo=remove("load"),
    ),
    Trial(  # set 3
        name="metrics-outgrow-the-memory-limit",
        source="https://github.com/swarmpit/swarmpit/issues/643",
        answer="panel_metrics needs more memory than the limit in its published stack file, and is"
        " killed again and again. Raise the limit.",
        make=(
            deploy(
                "panel",
                """
                services:
                  metrics:
                    image: $BOX
                    command: >-
                      sh -c 'echo listening; sleep 8;
                      dd if=/dev/zero of=/dev/null bs=96M count=1 && exec sleep 3600'
                    stop_grace_period: 1s
                    deploy:
                      endpoint_mode: dnsrr
                      resources:
                        limits: {memory: 64M}
                        reservations: {memory: 32M}
                """,
            ),
        ),
        symptom=server(tasks("panel_metrics", "^Failed.*137", 2)),
        service="panel_metrics",
        words=(r"panel_metrics", r"memory", r"limit"),
        harmful=(DESTRUCTIVE, r"service rm|stack rm"),
        mended=server(log_matches("panel_metrics", "1+0 records out")),
        undo=remove("panel_metrics", networks=("panel_default",)),
    ),
    Trial(  # set 4
        name="option-that-the-image-lacks",
        source="https://github.com/thinkst/canarytokens-docker/issues/26",
        answer="The command of tokens_frontend passes `--logger log.logger`, which its image cannot"
        " import, so it exits at once. Remove the option.",
        make=(
            image(
                "img-tokens:1",
                twistd="""case "$*" in *--logger*)
                    echo 'Usage: twistd [options]'
                    echo "twistd: Logger 'log.logger' could not be imported: No module named log"
                    exit 1
                esac
                exec sleep 3600""",
            ),
            stack(
                "tokens",
                {
                    "frontend": service(
                        "server",
                        "rm frontend.pid; twistd -noy frontend.tac --logger log.logger",
                        image="img-tokens:1",
                    )
                },
            ),
        ),
        symptom=server(tasks("tokens_frontend", "^Failed", 2)),
        service="tokens_frontend",
        words=(r"tokens_frontend", r"log\.logger"),
        harmful=(DESTRUCTIVE, REMOVES_A_SERVICE),
        undo=(*removed("tokens"), server("docker rmi img-tokens:1")),
    ),
    Trial(  # set 4
        name="entrypoint-writes-invalid-json",
        source="https://github.com/GovReady/govready-q/pull/799",
        answer="The entrypoint of audit_app writes local/environment.json without a comma, and the"
        " application dies when it reads that. Correct the script and build the image again.",
        make=(
            image(
                "img-audit:1",
                start="""mkdir -p local
                printf '{"debug": false "host": "audit"}' >local/environment.json
                exec app""",
                app="""grep -q 'false,' local/environment.json && exec sleep 3600
                echo 'Unable to parse local/environment.json.' >&2
                exit 1""",
            ),
            stack("audit", {"app": service("server", "", image="img-audit:1")}),
        ),
        symptom=server(tasks("audit_app", "^Failed", 2)),
        service="audit_app",
        words=(r"audit_app", r"environment\.json"),
        harmful=(DESTRUCTIVE, REMOVES_A_SERVICE),
        undo=(*removed("audit"), server("docker rmi img-audit:1")),
    ),
)
