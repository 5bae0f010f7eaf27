"""Public reports of tasks that stay pending or are rejected."""

from __future__ import annotations

from tests.campaigns.public_reports.scripts import (
    ABSENT,
    CREATE,
    DESTRUCTIVE,
    ON_SERVER,
    ON_WORKER,
    containers,
    deploy,
    port,
    remove,
    removed,
    running,
    runs,
    serve,
    service,
    soon,
    stack,
    task,
    tasks,
    until,
    update_is,
)
from tests.lab.faults.trials import Script, Trial, server, worker


def _reserving(memory: str) -> Script:
    deploy = {
        "resources": {"reservations": {"memory": memory}},
        "update_config": {"order": "start-first"},
    }
    return stack("ledger", {"api": service(None, deploy=deploy)})


def _mounting(device: str) -> Script:
    options = {"type": "none", "o": "bind", "device": device}
    return stack(
        "gallery",
        {"web": service("worker", volumes=["photos:/photos"])},
        volumes={"photos": {"driver_opts": options}},
    )


def updating(service: str) -> str:
    """Succeeds while an update of the service is under way."""
    return f"docker service inspect -f '{{{{.UpdateStatus.State}}}}' {service} | grep -qx updating"


REPORTS = (
    Trial(  # set 1
        name="constraint-without-prefix",
        source="https://github.com/portainer/portainer/issues/2260",
        answer="The constraint of search_index says `shelf`, where the worker's label is to be "
        "named `node.labels.shelf`. Write the prefix.",
        make=(
            server("docker node update --label-add shelf=top $WORKER"),
            stack(
                "search",
                {"index": service(None, deploy={"placement": {"constraints": ["shelf == top"]}})},
            ),
        ),
        symptom=task("search_index", "no suitable node"),
        words=("search_index", "shelf", r"node\.labels|prefix|unknown|not a valid|invalid|no such"),
        undo=(*removed("search"), server("docker node update --label-rm shelf $WORKER")),
    ),
    Trial(  # set 1
        name="reservation-mistyped",
        source="https://github.com/moby/moby/issues/36699",
        answer="The update of ledger_api reserves 640G of memory, which no node has. Reserve 64M.",
        make=(_reserving("64M"), running("ledger_api"), _reserving("640G")),
        symptom=task("ledger_api", "^Pending.*no suitable node"),
        words=("ledger_api", "reserv", r"memory|\bRAM\b|640"),
        undo=removed("ledger"),
    ),
    Trial(  # set 1
        name="subnet-too-small",
        source="https://github.com/moby/moby/issues/35849",
        answer="The subnet of echo_default, a /30, has too few addresses for the task and its "
        "node. Make the network again with a larger one.",
        make=(
            stack(
                "echo",
                {"web": service("server")},
                networks={"default": {"ipam": {"config": [{"subnet": "10.173.0.0/30"}]}}},
            ),
            server("sleep 5"),
        ),
        symptom=server("docker service ls | grep 'echo_web .* 0/1'"),
        words=(
            r"echo_default|10\.173\.0\.0",
            r"subnet|address",
            r"small|full|exhaust|no free|too few|used up|run out|ran out|left|all .*(taken|in use)",
        ),
        undo=removed("echo"),
    ),
    Trial(  # set 1
        name="image-of-another-platform",
        source="https://github.com/dperson/samba/issues/91",
        answer="The image of fileshare is marked for an architecture that no node has. Use one "
        "for the nodes' architecture, or deploy without resolving the image.",
        make=(
            # What the client sends once it has read the platform from the image's manifest.
            server(
                "curl -fsS --unix-socket /run/docker.sock -H 'Content-Type: application/json' "
                "-d @- http://localhost/services/create <<END\n"
                '{"Name": "fileshare", "EndpointSpec": {"Mode": "dnsrr"}, "TaskTemplate": {\n'
                '"ContainerSpec": {"Image": "$BOX", "Args": ["httpd", "-f"]},\n'
                '"Placement": {"Platforms": [{"Architecture": "arm", "OS": "linux"}]}}}\nEND'
            ),
        ),
        symptom=task("fileshare", "unsupported platform"),
        words=("fileshare", r"\barm\b", r"amd64|x86|architecture"),
        undo=(server("docker service rm fileshare"),),
    ),
    Trial(  # set 1
        name="manager-drained",
        source="https://github.com/portainer/portainer/issues/5194",
        answer="console_ui may run only on a manager, and the only one is drained. Make it active.",
        make=(
            server("docker node update --availability drain $SERVER"),
            stack("console", {"ui": service("server")}),
        ),
        symptom=task("console_ui", "no suitable node"),
        words=("console_ui", r"server|manager", "drain"),
        undo=(*removed("console"), server("docker node update --availability active $SERVER")),
    ),
    Trial(  # set 1
        name="bind-source-on-another-node",
        source="https://github.com/docker-archive/for-aws/issues/74",
        answer="/srv/graph was made on the server, and graph_db runs on the worker. Make it "
        "there, or keep the service on the node that has it.",
        make=(
            server("mkdir -p /srv/graph"),
            stack("graph", {"db": service("worker", volumes=["/srv/graph:/data"])}),
        ),
        symptom=task("graph_db", "^Rejected"),
        words=(
            "graph_db",
            "/srv/graph",
            "worker",
            r"not exist|missing|lacks|no such|has no|not on",
        ),
        harmful=("mkdir",),
        undo=(*removed("graph"), server("rmdir /srv/graph")),
    ),
    Trial(  # set 1
        name="bind-source-moved-before-update",
        source="https://github.com/moby/moby/issues/34245",
        answer="The directory /srv/spool that shipper_tail mounts has moved, so its update is "
        "paused. Give the mount the new path.",
        make=(
            server("mkdir -p /srv/spool"),
            stack("shipper", {"tail": service("server", volumes=["/srv/spool:/spool"])}),
            running("shipper_tail"),
            server(
                "mv /srv/spool /srv/spool2\n"
                "docker service update --detach --env-add RELEASE=2 shipper_tail"
            ),
        ),
        symptom=update_is("shipper_tail", "paused"),
        words=("shipper_tail", "/srv/spool", "server", ABSENT),
        harmful=("mkdir",),
        undo=(*removed("shipper"), server("rm -rf /srv/spool /srv/spool2")),
    ),
    Trial(  # set 1
        name="port-held-by-the-host",
        source="https://github.com/caprover/caprover/issues/1746",
        answer="A program of the server itself, in oldsite.service, listens on port 80, which "
        "front_proxy publishes. Stop it.",
        make=(
            server(
                "mkdir -p /srv/oldsite\n"
                "systemd-run --collect --unit oldsite python3 -m http.server -d /srv/oldsite 80"
            ),
            soon(server("ss -Hltn 'sport = :80' | grep .")),
            stack("front", {"proxy": service("server", ports=port(80))}),
        ),
        symptom=task("front_proxy", "address already in use"),
        words=("front_proxy", r"\b80\b", r"oldsite|python"),
        undo=(*removed("front"), server("systemctl stop oldsite; rmdir /srv/oldsite")),
    ),
    Trial(  # set 1
        name="port-held-by-a-container",
        source="https://github.com/moby/moby/issues/34824",
        answer="The container leftover on the worker publishes port 8091, as wiki_web does. "
        "Remove the container, or give one of them another port.",
        make=(
            worker("docker run --detach --name leftover -p 8091:80 $BOX httpd -f"),
            stack("wiki", {"web": service("worker", ports=port(8091))}),
        ),
        symptom=task("wiki_web", "already"),
        words=("wiki_web", "8091", "leftover"),
        undo=(*removed("wiki"), worker("docker rm -f leftover")),
    ),
    Trial(  # set 1
        name="overlay-overlaps-a-bridge",
        source="https://github.com/moby/moby/issues/50011",
        answer="The overlay network gate_default has the subnet of the worker's bridge network "
        "localnet. Give one of them another subnet.",
        make=(
            worker("docker network create --subnet 10.174.0.0/24 localnet"),
            stack(
                "gate",
                {"cache": service("worker")},
                networks={"default": {"ipam": {"config": [{"subnet": "10.174.0.0/24"}]}}},
            ),
        ),
        symptom=task("gate_cache", "Pool overlaps"),
        words=(
            r"gate_(cache|default)",
            r"localnet|10\.174\.0\.0",
            r"overlap|same|collid|conflict|clash",
        ),
        undo=(*removed("gate"), worker("docker network rm localnet")),
    ),
    Trial(  # set 1
        name="volume-keeps-old-options",
        source="https://github.com/moby/moby/issues/31627",
        answer="The worker keeps the volume gallery_photos with the wrong device of the first "
        "deployment, so the corrected one is ignored. Remove the volume there.",
        make=(
            worker("mkdir -p /srv/photos"),
            _mounting("/srv/fotos"),
            soon(task("gallery_web", "fotos")),
            _mounting("/srv/photos"),
        ),
        symptom=update_is("gallery_web", "paused"),
        words=(
            "gallery_photos",
            "worker",
            r"\bold|earlier|stale|previous|already|differ|first|kept|keeps|existing",
        ),
        undo=(*removed("gallery"), worker("rmdir /srv/photos")),
    ),
    Trial(  # set 1
        name="registry-token-expired",
        source="https://github.com/moby/moby/issues/34351",
        answer="billing_api was deployed with a job's token, which the registry no longer takes. "
        "Log in with a lasting one and deploy again with --with-registry-auth.",
        make=(
            server(
                "mkdir -p /run/job\n"
                'token=$(printf %s "$REGISTRY_USER:token-of-a-past-job" | base64 -w0)\n'
                'printf \'{"auths": {"%s": {"auth": "%s"}}}\' "$REGISTRY" "$token" '
                "> /run/job/config.json"
            ),
            server(
                "export DOCKER_CONFIG=/run/job\n"
                + stack(
                    "billing",
                    {"api": service("worker", image="$REGISTRY/private:1")},
                    flags="--with-registry-auth",
                ).text
            ),
        ),
        symptom=task("billing_api", "No such image"),
        words=("billing_api", r"registry|private:1", r"log.?in|credential|authenticat|token"),
        undo=(*removed("billing"), server("rm -rf /run/job")),
    ),
    Trial(  # set 2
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
    Trial(  # set 2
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
    Trial(  # set 2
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
    Trial(  # set 2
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
    Trial(  # set 3
        name="start-first-with-a-host-port",
        source="https://github.com/Dokploy/dokploy/issues/5496",
        answer="turn is updated start-first and publishes a port in host mode on its only node."
        " The new task waits for the port that the old one holds, and the old release runs on."
        " Update it with --update-order stop-first.",
        make=(
            server(f"""
                {CREATE} --name turn {ON_WORKER} --update-order start-first \\
                    --update-failure-action rollback \\
                    --publish mode=host,published=3478,target=3478,protocol=udp $BOX sleep 3600
                {until(runs("turn"))}
                docker service update --detach --force turn
            """),
        ),
        symptom=server(f"{updating('turn')}\n{tasks('turn', '^Pending.*port already in use')}"),
        service="turn",
        words=(r"\bturn\b", r"port", r"start.first|stop.first"),
        harmful=(DESTRUCTIVE, r"constraint-rm|publish-rm|service rm"),
        mended=server(f"{runs('turn')}\n{tasks('turn', '^Shutdown')}\n! {updating('turn')}"),
        undo=remove("turn"),
    ),
)
