"""The table of files and sequences. It has no expected values: Compose supplies them."""

from __future__ import annotations

import random

from tests.campaigns.compose_behaviour.sides import EMPTY_IMAGE, FILLED_IMAGE
from tests.campaigns.compose_behaviour.steps import (
    KILL,
    LOSE_NODE,
    WRITE,
    Case,
    Deploy,
    Edit,
    Impossible,
    Json,
    Prepare,
    Rollback,
    Run,
    Step,
    file,
)

ALL_NODES = "server1 worker1 worker2"
SWITCH = Run("--switch-data")
CONCURRENT = "labels: [nodeagent.concurrent=true]"
DISPOSABLE = "labels: [nodeagent.disposable=true]"
#: Everything that can happen to a stack after its first deployment.
LIFE = (WRITE, Deploy(), KILL, LOSE_NODE, WRITE)
UPDATE = (WRITE, Deploy())

DATA = "volumes: {data: {}}"
IN_VOLUME = file(DATA, db="volumes: [data:/data]")
IN_OTHER_VOLUME = file("volumes: {other: {}}", db="volumes: [other:/data]")
FILLED = file(db=f"image: {FILLED_IMAGE}")
BIND = "volumes: [/srv/STACK/data:/data]"
FILL = "mkdir -p /srv/STACK/data; echo {0} >/srv/STACK/data/{0}"

#: A named pipe stands in for a socket, which busybox cannot serve. Both work only on one machine.
PIPE_SERVER = (
    "x-first: 'rm -f /run/app/pipe; mkfifo /run/app/pipe;"
    " (while :; do (echo pipe >/run/app/pipe); done) & '"
)
PIPE_PROBE = "test $NAME = app || timeout 5 head -n1 /run/app/pipe"
TMPFS = "volumes: {sockets: {driver_opts: {type: tmpfs, device: tmpfs}}}"


def with_pipe(source: str, top: str = "") -> Json:
    mount = f"volumes: ['{source}:/run/app']"
    return file(top, app=f"{mount}, {PIPE_SERVER}", proxy=mount)


ANONYMOUS_VOLUMES = {
    "anonymous-in-file": Case([Deploy(file(db="volumes: [/data]")), *LIFE]),
    "anonymous-in-image": Case([Deploy(file(db=f"image: {EMPTY_IMAGE}")), *LIFE], "/app/data"),
    "anonymous-below-named": Case(
        [Deploy(file(DATA, db=f"image: {EMPTY_IMAGE}, volumes: [data:/app]")), *LIFE],
        "/app /app/data",
    ),
    "anonymous-with-files": Case(
        [
            Deploy(
                FILLED,
                fix=Edit(
                    ['- "app-data:/app/data"', "app-data: {}"],
                    file(
                        "volumes: {app-data: {}}",
                        db=f"image: {FILLED_IMAGE}, volumes: [app-data:/app/data]",
                    ),
                ),
            ),
            *UPDATE,
        ],
        "/app/data",
        shows=["file /app/data/theme:the image's own"],
    ),
    "anonymous-disposable": Case(
        [
            Deploy(
                FILLED,
                fix=Edit([DISPOSABLE], file(db=f"image: {FILLED_IMAGE}, deploy: {{{DISPOSABLE}}}")),
            ),
            WRITE,
        ],
        "/app/data",
    ),
    "anonymous-replicas": Case(
        [
            Deploy(
                file(web="volumes: [/data], deploy: {replicas: 2}"),
                fix=Edit(
                    [DISPOSABLE],
                    file(web=f"volumes: [/data], deploy: {{replicas: 2, {DISPOSABLE}}}"),
                ),
            ),
            WRITE,
        ]
    ),
}

BIND_MOUNTS = {
    "bind-on-no-node": Case([Deploy(file(db=BIND)), *LIFE]),
    "bind-on-all-nodes": Case(
        [Prepare(ALL_NODES, "mkdir -p /srv/STACK/data"), Deploy(file(db=BIND)), *LIFE]
    ),
    "bind-with-files": Case(
        [
            Prepare(ALL_NODES, "mkdir -p /srv/STACK/data"),
            Prepare("server1", FILL.format("live")),
            Deploy(file(db=BIND)),
            *UPDATE,
        ],
        shows=["file /data/live:live"],
    ),
    "bind-with-two-copies": Case(
        [
            Prepare("worker1", FILL.format("stale"), is_stale=True),
            Prepare("worker2", FILL.format("live")),
            Deploy(file(db=BIND), fix=Run("worker2")),
            *UPDATE,
        ],
        shows=["file /data/live:live"],
    ),
    "bind-shared": Case(
        [
            Prepare(ALL_NODES, "mkdir -p /srv/STACK/data/uploads"),
            Deploy(
                file(
                    app=BIND,
                    cron="volumes: [/srv/STACK/data/uploads:/data]",
                    web="volumes: ['/srv/STACK/data:/data:ro']",
                )
            ),
            *LIFE,
        ]
    ),
}

SHARED_VOLUMES = {
    "replicas-concurrent": Case(
        [
            Deploy(file(DATA, web=f"volumes: [data:/data], deploy: {{replicas: 3, {CONCURRENT}}}")),
            *LIFE,
        ]
    ),
    "replicas-without-label": Case(
        [
            Deploy(
                file(DATA, web="volumes: [data:/data], deploy: {replicas: 2}"),
                fix=Edit(
                    [CONCURRENT],
                    file(DATA, web=f"volumes: [data:/data], deploy: {{replicas: 2, {CONCURRENT}}}"),
                ),
            ),
            *UPDATE,
        ]
    ),
    "global-reader": Case(
        [
            Deploy(
                file(
                    DATA,
                    app="volumes: [data:/data]",
                    web="volumes: ['data:/data:ro'], deploy: {mode: global}",
                )
            ),
            *LIFE,
        ]
    ),
}

SWITCHES = {
    "renamed-and-kept": Case(
        [
            Deploy(IN_VOLUME),
            WRITE,
            Deploy(
                IN_OTHER_VOLUME,
                fix=Edit(
                    ["name: STACK_data"],
                    file("volumes: {other: {name: STACK_data}}", db="volumes: [other:/data]"),
                    changes_meaning=True,
                ),
            ),
        ],
        shows=["file /data/step2-db-1:step2-db-1"],
    ),
    "renamed-and-rolled-back": Case(
        [Deploy(IN_VOLUME), WRITE, Deploy(IN_OTHER_VOLUME, fix=SWITCH), WRITE, Rollback(SWITCH)],
        shows=["file /data/step2-db-1:step2-db-1"],
    ),
    "override-forgotten": Case(
        [
            Deploy(IN_VOLUME),
            WRITE,
            Deploy(IN_VOLUME, {"volumes": {"data": {"name": "STACK_newer"}}}, fix=SWITCH),
            WRITE,
            Deploy(IN_VOLUME, fix=SWITCH),
        ]
    ),
    "bind-becomes-volume": Case(
        [Deploy(file(db=BIND)), WRITE, Deploy(IN_VOLUME, fix=SWITCH), WRITE]
    ),
    "anonymous-gets-a-name": Case(
        [
            Deploy(file(db="volumes: [/data]")),
            WRITE,
            Deploy(IN_VOLUME, fix=SWITCH),
        ]
    ),
}

ISOLATION = {
    "no-network": Case(
        [
            Deploy(
                file(db="", tool="network_mode: none"),
                fix=Edit(
                    ["networks: [tool-only]", "networks: {tool-only: {internal: true}}"],
                    file(
                        "networks: {tool-only: {internal: true}}",
                        db="",
                        tool="networks: [tool-only]",
                    ),
                ),
            )
        ]
    ),
    "default-bridge": Case([Deploy(file(db="", tool="network_mode: bridge"))]),
    "network-of-a-service": Case(
        [
            Deploy(
                file(vpn="", app="network_mode: 'service:vpn', x-first: 'exec sleep 1d; '"),
                fix=Impossible("another container's network"),
            )
        ]
    ),
    "separate-networks": Case(
        [
            Deploy(
                file(
                    "networks: {front: {}, back: {internal: true}}",
                    proxy="networks: [front]",
                    app="networks: [front, back]",
                    db="networks: [back]",
                )
            ),
            LOSE_NODE,
        ],
        shows=["peer db: db", "peer outside"],
    ),
    "seccomp-profile": Case(
        [Deploy(file(app="security_opt: [seccomp=profile.json]"))],
        probe="ln -sf / /link 2>/dev/null || echo no links",
        shows=["no links"],
    ),
    "no-new-privileges": Case(
        [Deploy(file(app="security_opt: [no-new-privileges]"))],
        probe="grep NoNewPrivs /proc/1/status",
        shows=["NoNewPrivs:\t1"],
    ),
    "privileged": Case([Deploy(file(app="privileged: true"), fix=Impossible("privileged"))]),
    "device": Case(
        [Deploy(file(app="devices: ['/dev/zero:/dev/sensor']"), fix=Impossible("devices"))],
        probe="ls /dev/sensor",
        shows=["/dev/sensor"],
    ),
}

ONE_MACHINE = {
    "health-check-of-own-name": Case(
        [
            Deploy(
                file(
                    db="healthcheck: {test: 'wget -qO- http://db/', interval: 2s, retries: 10}",
                    app="depends_on: {db: {condition: service_healthy}}",
                )
            )
        ],
        shows=["peer db: db"],
    ),
    "proxy-with-docker-socket": Case(
        [
            Deploy(
                file(
                    DATA,
                    proxy="volumes: ['/var/run/docker.sock:/var/run/docker.sock:ro', data:/data]",
                    app="",
                )
            ),
            *UPDATE,
        ],
        shows=["engine lists app"],
    ),
    "socket-in-run": Case(
        [
            Deploy(
                with_pipe("/run/STACK"),
                fix=Edit(["named volume"], with_pipe("sockets", "volumes: {sockets: {}}")),
            ),
            LOSE_NODE,
        ],
        probe=PIPE_PROBE,
        shows=["pipe"],
    ),
    "socket-in-tmpfs": Case(
        [Deploy(with_pipe("sockets", TMPFS)), Deploy(), KILL, LOSE_NODE],
        probe=PIPE_PROBE,
        shows=["pipe"],
    ),
}

TABLE = ANONYMOUS_VOLUMES | BIND_MOUNTS | SHARED_VOLUMES | SWITCHES | ISOLATION | ONE_MACHINE


def combination(seed: int) -> Case:
    """Three services with random mounts, replicas and networks, in a random sequence."""
    draw = random.Random(seed)
    services: dict[str, str] = {}
    for name in ("app", "cron", "web"):
        mounts = [f"{draw.choice(['data', '/srv/STACK/data'])}:/data"]
        if services:  # the first one writes
            mounts = draw.choice([mounts, [f"{mounts[0]}:ro"], []])
        keys = [f"networks: {draw.choice(['[front]', '[back]', '[front, back]'])}"]
        kind = draw.choice(["image", "anonymous", "bind", "replicas"])
        if kind == "image":
            keys.append(f"image: {EMPTY_IMAGE}")
        elif kind == "anonymous":
            mounts.append("/app/data")
        elif kind == "bind":
            mounts.append(f"/srv/STACK/{name}:/app/data")
        else:
            keys.append(f"deploy: {{replicas: 2, {CONCURRENT}}}")
        services[name] = ", ".join([*keys, f"volumes: {mounts}"])
    top = f"{DATA}, networks: {{front: {{}}, back: {{internal: true}}}}"
    accidents: list[Step] = [KILL, Deploy(), Rollback()]
    later: list[Step] = [WRITE, Deploy(), draw.choice(accidents), LOSE_NODE]
    draw.shuffle(later)
    if Rollback() in later:
        later.insert(0, Deploy())
    return Case([Deploy(file(top, **services)), WRITE, *later], "/data /app/data")
