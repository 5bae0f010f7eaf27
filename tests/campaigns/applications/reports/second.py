"""Fifteen more public reports, chosen without regard to what `diagnose` can find.

Each keeps its report's cause, with busybox in place of the application.
"""

from __future__ import annotations

from textwrap import dedent

from tests.lab.faults.trials import Script, Trial, server, worker

CREATE = (
    "docker service create --detach --no-resolve-image --endpoint-mode dnsrr --stop-grace-period 1s"
)
ON_SERVER = "--constraint node.role==manager"
ON_WORKER = "--constraint node.role==worker"
PAUSE = "nodeagent pause a trial"
RESUME = "nodeagent resume"


def serve(port: int) -> str:
    """A command that answers HTTP on the port."""
    return f"sh -c 'mkdir -p /tmp/www; echo ok >/tmp/www/index.html; httpd -fp {port} -h /tmp/www'"


def until(condition: str) -> str:
    """Wait for the condition, and fail if it does not come."""
    return f"(n=0; until {condition}; do [ $((n += 1)) -lt 80 ] || exit 1; sleep 0.5; done)"


def deploy(stack: str, text: str) -> Script:
    """Deploy a stack file, in which the shell replaces the trial's variables."""
    command = f"docker stack deploy --detach --resolve-image never -c - {stack}"
    return server(f'{command} <<EOF\nversion: "3.8"{dedent(text).rstrip()}\nEOF')


def runs(service: str) -> str:
    """Succeeds if a task of the service is running."""
    return f"docker service ps {service} --format '{{{{.CurrentState}}}}' | grep -q ^Running"


def tasks(service: str, pattern: str, count: int | str = 1) -> str:
    """Succeeds if that many tasks of the service have the pattern in their state and error."""
    listed = f"docker service ps {service} --no-trunc --format " + "'{{.CurrentState}} {{.Error}}'"
    return f"""[ "$({listed} | grep -Ec '{pattern}')" -ge {count} ]"""


def logged(service: str, pattern: str) -> str:
    """Succeeds if the service has printed the pattern."""
    return f"timeout 10 docker service logs {service} 2>&1 | grep -q '{pattern}'"


def containers(service: str, flags: str = "-q") -> str:
    """Expands to the service's containers on this machine."""
    return f"$(docker ps {flags} -f label=com.docker.swarm.service.name={service})"


def remove(*services: str, networks: tuple[str, ...] = ()) -> tuple[Script, ...]:
    """Remove services and networks, and wait until both machines have let go of them."""
    left = "".join(containers(service, "-aq") for service in services)
    no_containers = until(f'[ -z "{left}" ]')
    no_networks = [
        until(f"! docker network inspect {name} || {{ docker network rm {name}; false; }}")
        for name in networks
    ]
    return (
        server(f"docker service rm {' '.join(services)}\n{no_containers}"),
        worker(no_containers),
        *map(server, no_networks),
    )


REPORTS = (
    Trial(
        name="constraint-names-another-host",
        source="https://github.com/vegasbrianc/prometheus/issues/83",
        answer="The stack file ties watch_metrics to the hostname of its author's machine, which no"
        " node has. Remove the constraint or put a real hostname in it.",
        make=(
            deploy(
                "watch",
                f"""
                services:
                  metrics:
                    image: $BOX
                    command: {serve(9090)}
                    deploy:
                      endpoint_mode: dnsrr
                      placement:
                        constraints: [node.hostname == atelier]
                """,
            ),
        ),
        symptom=server(tasks("watch_metrics", "^Pending.*no suitable node")),
        words=(r"watch_metrics", r"atelier", r"constraint|hostname"),
        undo=remove("watch_metrics", networks=("watch_default",)),
    ),
    Trial(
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
    Trial(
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
    Trial(
        name="network-out-of-addresses",
        source="https://github.com/docker-archive/for-aws/issues/104",
        answer="Other services hold every address of the network backbone, so the tasks of"
        " front_gate stay New. Move them to a larger subnet, or free some addresses.",
        make=(
            server(f"""
                docker network create -d overlay --subnet 10.77.3.0/29 backbone
                {CREATE} --name catalog --network backbone --replicas 3 $BOX {serve(80)}
                {until(tasks("catalog", "^Running", 3))}
            """),
            deploy(
                "front",
                f"""
                services:
                  gate:
                    image: $BOX
                    command: {serve(80)}
                    stop_grace_period: 1s
                    networks: [backbone]
                    deploy:
                      mode: global
                      endpoint_mode: dnsrr
                networks:
                  backbone:
                    external: true
                """,
            ),
        ),
        symptom=server(tasks("front_gate", "^New ([5-9]|[0-9]{2}) seconds", 2)),
        words=(
            r"backbone",
            r"address|\bIPs?\b|subnet",
            r"exhaust|\bfull\b|(run|ran|runs|is) out|no (free|more|available)|used up|left|small",
        ),
        undo=remove("front_gate", "catalog", networks=("backbone",)),
    ),
    Trial(
        name="update-without-registry-auth",
        source="https://github.com/moby/moby/issues/31819",
        answer="landing was updated to a private image without --with-registry-auth, so the nodes"
        " have no valid login to pull it with. Log in and update it with that flag.",
        make=(
            server(f"""
                {CREATE} --name landing --replicas 3 $BOX {serve(80)}
                {until(tasks("landing", "^Running", 3))}
                docker service update --detach --image $REGISTRY/private:1 landing
            """),
        ),
        symptom=server(tasks("landing", "^Rejected")),
        words=(r"landing", r"log.?in|credential|authenticat|authoriz|registry.auth"),
        undo=remove("landing"),
    ),
    Trial(
        name="built-image-pruned",
        source="https://github.com/caprover/caprover/issues/842",
        answer="The image of notes was built on the node and never pushed. A prune removed it, so"
        " the next restart has nothing to start from. Build it again, and keep it in a registry.",
        make=(
            server(f"""
                docker create --name notes-build $BOX true
                docker commit notes-build img-notes:7
                docker rm notes-build
                {CREATE} --name notes {ON_SERVER} img-notes:7 {serve(80)}
                {until(runs("notes"))}
                docker image inspect -f '{{{{.Id}}}}' img-notes:7 >/run/trial-id
                docker rmi -f img-notes:7
                docker kill {containers("notes")}
            """),
        ),
        symptom=server(tasks("notes", "^Rejected")),
        words=(
            r"img-notes:7",
            r"prun|removed|deleted|no longer|\bgone\b|built|pushed|local|no (node|registry)"
            r"|neither|not (on|in) ",
        ),
        undo=(
            *remove("notes"),
            server('docker rmi "$(cat /run/trial-id)"; rm /run/trial-id'),
        ),
    ),
    Trial(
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
            f"{logged('packages_builder', 'not permitted')}"
        ),
        words=(r"packages_builder", r"privilege|capabilit|cap.add|SYS_ADMIN"),
        undo=remove("packages_builder", networks=("packages_default",)),
    ),
    Trial(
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
    Trial(
        name="database-sought-on-loopback",
        source="https://github.com/caprover/caprover/issues/1358",
        answer="sofas looks for its database at 127.0.0.1, which in a container is the container"
        " itself. Set DB_HOST to the name of the database's service.",
        make=(
            server(f"""
                docker network create -d overlay apps
                {CREATE} --name documents --network apps $BOX {serve(27017)}
                {until(runs("documents"))}
                {CREATE} --name sofas --network apps -e DB_HOST=127.0.0.1 -e DB_PORT=27017 $BOX \\
                    sh -c 'wget -qO- "http://$DB_HOST:$DB_PORT/" && exec sleep 3600'
            """),
        ),
        symptom=server(f"{tasks('sofas', '^Failed', 2)}\n{logged('sofas', 'refused')}"),
        words=(
            r"sofas",
            r"127\.0\.0\.1|localhost|loopback",
            r"itself|its own|own container|same container|loopback|service.s name|DB_HOST",
        ),
        undo=remove("sofas", "documents", networks=("apps",)),
    ),
    Trial(
        name="bound-directory-is-roots",
        source="https://github.com/docker/compose/issues/6969",
        answer="books_db runs as user 1001, and the directory /srv/books that it binds belongs to"
        " root. Give the directory to that user.",
        make=(
            server("install -d -m 755 /srv/books"),
            deploy(
                "books",
                """
                services:
                  db:
                    image: $BOX
                    user: "1001"
                    command: sh -c 'mkdir -p /store/tables && exec sleep 3600'
                    volumes: ["/srv/books:/store"]
                    deploy:
                      endpoint_mode: dnsrr
                      placement:
                        constraints: [node.role == manager]
                """,
            ),
        ),
        symptom=server(
            f"{tasks('books_db', '^Failed', 2)}\n{logged('books_db', 'Permission denied')}"
        ),
        words=(
            r"books_db",
            r"/srv/books|/store",
            r"\bown(s|ed|er)|belongs|1001|\buid\b|writable|(may|can) ?not write",
        ),
        undo=(*remove("books_db", networks=("books_default",)), server("rm -r /srv/books")),
    ),
    Trial(
        name="not-on-the-proxys-network",
        source="https://github.com/Dokploy/dokploy/issues/3200",
        answer="shop_web is only on its stack's own network, which the proxy is not on. Attach it"
        " to the network edge as well.",
        make=(
            deploy(
                "shop",
                f"""
                services:
                  web:
                    image: $BOX
                    command: {serve(3000)}
                    stop_grace_period: 1s
                    deploy:
                      endpoint_mode: dnsrr
                      labels:
                        traefik.enable: "true"
                        traefik.http.services.shop.loadbalancer.server.port: "3000"
                """,
            ),
            server(f"""
                docker network create -d overlay edge
                {CREATE} --name traefik {ON_SERVER} --network edge \\
                    --publish mode=host,published=8090,target=80 \\
                    $BOX nc -ll -p 80 -e nc shop_web 3000
            """),
        ),
        symptom=server(f"""
            {runs("shop_web")}
            {runs("traefik")}
            if curl -sS -m 12 http://$SERVER_ADDRESS:8090/; then exit 1; fi
            {logged("traefik", "bad address")}
        """),
        words=(
            r"shop_web",
            r"network",
            r"\bedge\b|shar(e|es|ed|ing)\b|common|same network|not attached|different network",
        ),
        undo=remove("traefik", "shop_web", networks=("edge", "shop_default")),
    ),
    Trial(
        name="overlay-port-closed",
        source="https://github.com/caprover/caprover/issues/1628",
        answer="The firewalls drop UDP 4789, so bot cannot reach its database when it runs on the"
        " other node, and exits. Open that port between the nodes.",
        make=(
            server(f"{PAUSE}\niptables -I INPUT -p udp --dport 4789 -j DROP"),
            worker(f"{PAUSE}\niptables -I INPUT -p udp --dport 4789 -j DROP"),
            server(f"""
                docker network create -d overlay inner
                {CREATE} --name records {ON_SERVER} --network inner $BOX {serve(5432)}
                {until(runs("records"))}
                {CREATE} --name bot {ON_WORKER} --network inner $BOX \\
                    sh -c 'nc -w 4 records 5432 </dev/null && exec sleep 3600'
            """),
        ),
        symptom=server(f"{tasks('bot', '^Failed')}\n{logged('bot', 'timed out')}"),
        words=(r"4789|vxlan", r"firewall|iptables|block|drop|closed|filter"),
        undo=(
            *remove("bot", "records", networks=("inner",)),
            worker(f"iptables -D INPUT -p udp --dport 4789 -j DROP\n{RESUME}"),
            server(f"iptables -D INPUT -p udp --dport 4789 -j DROP\n{RESUME}"),
        ),
    ),
    Trial(
        name="firewall-restart-drops-dockers-rules",
        source="https://github.com/docker/docs/issues/1692",
        answer="A restart of the worker's firewall removed Docker's iptables rules, so its"
        " containers reach nothing beyond the machine. Restart the Engine there.",
        make=(
            server(f"""
                {CREATE} --name ledger {ON_SERVER} --publish mode=host,published=8091,target=80 \\
                    $BOX {serve(80)}
                {until(runs("ledger"))}
                {CREATE} --name courier {ON_WORKER} -e LEDGER=$SERVER_ADDRESS $BOX \\
                    sh -c 'while :; do nc -w 3 "$LEDGER" 8091 </dev/null && echo ok; sleep 2; done'
                {until(logged("courier", " ok$"))}
            """),
            worker(f"""
                {PAUSE}
                iptables-save >/run/trial-rules
                for table in filter nat; do iptables -t $table -F; iptables -t $table -X; done
            """),
        ),
        symptom=worker(f"docker logs --tail 1 {containers('courier')} 2>&1 | grep -q 'timed out'"),
        asked_on=("worker",),
        words=(
            r"iptables|firewall|netfilter|\bNAT\b|masquerad",
            r"rule|chain",
            r"missing|gone|flush|removed|lost|lacks|absent|wiped|\bno\b",
        ),
        undo=(
            worker("iptables-restore </run/trial-rules; rm /run/trial-rules"),
            *remove("courier", "ledger"),
            worker(RESUME),
        ),
    ),
    Trial(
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
    Trial(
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
)
