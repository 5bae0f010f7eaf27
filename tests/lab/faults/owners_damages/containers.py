"""Containers and tasks, the Engine, the logs' receivers, ports, and manual stops and drains."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from nodeagent.core import paths
from tests.lab.clusters.owners_pair import (
    AWAIT_PORT,
    CATALOG,
    COLLECTOR,
    HEALTHY,
    IMAGE,
    LEDGER,
    NEW_CONTAINER,
    QUEUE,
    SOCKET,
    STOREFRONT,
    THUMBNAILS,
    THUMBNAILS_CONF,
    Node,
    Proof,
    docker_run,
    is_in_consul,
    runs,
)
from tests.lab.faults.damages import CONSUL, TOKEN
from tests.lab.faults.owners_damages.damage import RESTART_ENGINE, OwnersDamage, edit, new_file
from tests.lab.standins.owners_outside import ADDRESS

#: The containers that publish a port, the port, and its proof.
SERVING = (
    ("storefront", 8080, STOREFRONT),
    ("ledger", 5432, LEDGER),
    ("thumbnails", 8081, THUMBNAILS),
)
QUIET = (("metrics", runs("metrics")), ("audit", runs("audit")))
UPDATE = "docker service update --detach --no-resolve-image"
RESTART_COLLECTOR = "systemctl daemon-reload; systemctl restart log-collector"


def every(node: Node) -> Iterator[OwnersDamage]:
    yield from _containers()
    yield from _tasks(node)
    yield from _engine()
    yield from _log_drivers(node)
    yield from _ports()
    yield from _out_of_service()


def _anew(container: str, more_options: str = "") -> str:
    return f"docker rm -f {container}; {docker_run(container, more_options)}"


def _containers() -> Iterator[OwnersDamage]:
    kind = "containers"
    for file, what, script, container, proof in (
        (THUMBNAILS_CONF, "is gone", "rm $file", "thumbnails", THUMBNAILS),
        (THUMBNAILS_CONF, "is a directory", "rm $file; mkdir $file", "thumbnails", THUMBNAILS),
        ("/srv/data/ledger", "is root's", "chown -R root $file", "ledger", LEDGER),
        ("/srv/data/ledger", "is read-only", "chmod -R a-w $file", "ledger", LEDGER),
    ):
        # The container's own words, which have the file as it sees it.
        names = ("httpd.conf",) if container == "thumbnails" else ("/data/starts",)
        notice = f"docker restart {container}"
        yield edit(kind, file, what, script, proof, names=names, notice=notice)
    page = "/var/lib/docker/volumes/pages/_data/index.html"
    yield edit(kind, page, "is gone", "rm $file", HEALTHY, names=("storefront",))
    for container, network, proof in (
        ("storefront", "bridge", STOREFRONT),
        ("thumbnails", "backend", THUMBNAILS),
    ):
        inject = f"docker network disconnect {network} {container}"
        yield OwnersDamage(kind, inject, inject, _anew(container), (container,), proof)
    for container, options, proof in (
        ("storefront", "--entrypoint /opt/start", STOREFRONT),
        ("ledger", "--read-only", LEDGER),
        ("ledger", "--user 1001", LEDGER),
        ("thumbnails", "--user nobody", THUMBNAILS),
        ("metrics", "--device /dev/ttyUSB0", runs("metrics")),
        ("audit", "--user auditor", runs("audit")),
    ):
        subject = f"{container} made anew with {options}"
        inject = _anew(container, options)
        yield OwnersDamage(kind, subject, inject, _anew(container), (container,), proof)
    for container, proof in (("ledger", LEDGER), QUIET[0]):
        pid = f"$(docker inspect -f '{{{{.State.Pid}}}}' {container})"
        inject = f"docker update --restart no {container}; kill -9 {pid}"
        subject = f"{container} dies, and has lost its restart policy"
        yield OwnersDamage(kind, subject, inject, _anew(container), (container,), proof)
    inject = "docker exec storefront sh -c 'kill -STOP $(pidof httpd)'"
    yield OwnersDamage(
        kind, inject, inject, "docker restart -t0 storefront", ("storefront",), STOREFRONT
    )


def _service_update(kind: str, node: Node, options: str, undo: str) -> OwnersDamage:
    """The damage of a deployment, after which this node's queue has no task that serves."""
    inject, restore = (f"{UPDATE} {each} $queue" for each in (options, undo))
    subject = f"service update {options}"
    return OwnersDamage(kind, subject, inject, restore, (node.queue,), QUEUE, "manager")


def _tasks(node: Node) -> Iterator[OwnersDamage]:
    for options, undo in (
        ("--entrypoint false", "--entrypoint ''"),
        ("--user shop", "--user ''"),
        ("--mount-add type=bind,src=/srv/queue,dst=/queue", "--mount-rm /queue"),
        ("--reserve-memory 4000G", "--reserve-memory 0"),
        ("--constraint-add node.labels.ssd==yes", "--constraint-rm node.labels.ssd==yes"),
        ("--image shop/queue:2", f"--image {IMAGE}"),
    ):
        yield _service_update("containers", node, options, undo)
    inject = "docker node update --label-rm queue $node"
    restore = f"docker node update --label-add queue={node.role} $node"
    names = (node.queue, "node.labels.queue")
    yield OwnersDamage("containers", inject, inject, restore, names, QUEUE, "manager")


def _engine() -> Iterator[OwnersDamage]:
    kind = "engine"
    socket = "/run/docker.sock"
    restore = f"chown root:docker {socket}; chmod 660 {socket}"
    for inject in (f"chmod 600 {socket}", f"chgrp root {socket}"):
        yield OwnersDamage(kind, inject, inject, restore, ("docker.sock",), SOCKET)
    restore = f"[ -S {socket} ] || {{ rmdir {socket}; {RESTART_ENGINE}; }}"
    for inject in (f"rm {socket}", f"rm {socket}; mkdir {socket}"):
        yield OwnersDamage(kind, inject, inject, restore, ("docker.sock",), SOCKET)
    restart = "systemctl daemon-reload; systemctl reset-failed containerd; "
    restart += "timeout 5 systemctl restart containerd"
    for what, script in (
        ("is of an older version", "printf 'version = 2\\ndisabled_plugins = [\"cri\"]\\n' >$file"),
        ("has another socket", "printf '[grpc]\\naddress = \"/run/k8s.sock\"\\n' >>$file"),
    ):
        file = "/etc/containerd/config.toml"
        yield edit(kind, file, what, script, NEW_CONTAINER, names=("config.toml",), notice=restart)
    file = "/etc/systemd/system/containerd.service.d/lockdown.conf"
    for setting in ("Environment=PATH=/opt/bin", "InaccessiblePaths=/var/lib/docker"):
        yield new_file(kind, file, f"[Service]\n{setting}", NEW_CONTAINER, notice=restart)
    yield new_file(
        kind,
        "/usr/local/sbin/runc",
        "#!/bin/sh\nexit 1",
        NEW_CONTAINER,
        notice=("chmod +x /usr/local/sbin/runc"),
    )


def _log_drivers(node: Node) -> Iterator[OwnersDamage]:
    kind = "log drivers"
    proof = runs("metrics")
    names = ("log-collector", "24224", "fluentd")
    crash = "kill -9 $(docker inspect -f '{{.State.Pid}}' metrics)"
    restore = f"systemctl enable log-collector; {RESTART_COLLECTOR}; docker start metrics"
    for what, script in (
        ("stopped", "systemctl stop log-collector"),
        ("disabled", "systemctl disable --now log-collector"),
        ("killed", "systemctl kill --signal=KILL log-collector"),
    ):
        for when, then in (("is restarted", "docker restart metrics"), ("crashes", crash)):
            subject = f"collector {what}, and its container {when}"
            yield OwnersDamage(kind, subject, f"{script}; {then}", restore, names, proof)
    subject = "collector stopped, and the Engine is restarted"
    inject = f"systemctl stop log-collector; {RESTART_ENGINE}"
    yield OwnersDamage(kind, subject, inject, restore, names, proof)
    notice = f"{RESTART_COLLECTOR}; docker restart metrics"
    for what, script in (("port", "s/24224/24225/"), ("address", "s/127.0.0.1/$address/")):
        script = f'sed -i "{script}" $file'
        yield edit(
            kind, COLLECTOR, f"has another {what}", script, proof, names=names, notice=notice
        )
    for driver, option in (
        ("fluentd", "fluentd-address=127.0.0.1:24230"),
        ("syslog", "syslog-address=tcp://127.0.0.1:514"),
        ("syslog", "syslog-address=udp://logs.example.net:514"),
        ("gelf", f"gelf-address=tcp://{ADDRESS}:12201"),
    ):
        options = f"--log-driver {driver} --log-opt {option}"
        names = (driver, option.partition("=")[2].rpartition("/")[2], "logging driver")
        for container, _, proof in SERVING[:2]:
            subject = f"{container} made anew with {options}"
            inject = _anew(container, options)
            yield OwnersDamage(kind, subject, inject, _anew(container), names, proof)
        update = _service_update(kind, node, options, "--log-driver json-file")
        yield replace(update, names=names)


def _ports() -> Iterator[OwnersDamage]:
    """Another program takes a port while its container is down for a moment."""
    kind = "ports"
    for container, port, proof in SERVING:
        said = (
            f"{port}: bind: address already in use",
            f"{port} failed: port is already allocated",
        )
        for name, take, give in (
            ("nginx", _listener("nginx", "0.0.0.0"), "systemctl stop nginx"),
            ("debugger", _listener("debugger", "127.0.0.1"), "systemctl stop debugger"),
            ("exporter", _listener("exporter", "$address"), "systemctl stop exporter"),
            (
                "preview",
                f"docker run -d --name preview -p $port:80 {IMAGE} sleep 9999",
                "docker rm -f preview",
            ),
            (
                "cockpit.socket",
                "systemd-run --unit=cockpit --socket-property=ListenStream=$port sleep 9999",
                "systemctl stop cockpit.socket cockpit.service",
            ),
        ):
            inject = f"port={port}; docker stop {container}; {take}; docker start {container}"
            # After a start that failed, the Engine has forgotten the container's network.
            restore = f"{give}; {_anew(container)}"
            yield OwnersDamage(kind, f"{name} has {port}", inject, restore, (name, *said), proof)
    for service, port, proof in (("catalog", 9000, CATALOG), ("$queue", 9100, QUEUE)):
        inject = f"port={port}; docker stop $(docker ps -qf name={service}); "
        inject += _listener("exporter", "0.0.0.0")
        names = ("exporter", f"{port}: bind: address already in use")
        restore = "systemctl stop exporter"
        yield OwnersDamage(kind, f"exporter has {port}", inject, restore, names, proof)
    inject = f"docker run -d --name pihole --restart always -p 53:53/udp {IMAGE} sleep 9999"
    names = ("pihole", ":53: bind")
    subject = "a new container wants 53"
    proof = Proof(
        "pihole runs if it is there", f"! docker inspect pihole || {runs('pihole').script}"
    )
    yield OwnersDamage(kind, subject, inject, "docker rm -f pihole", names, proof)


def _listener(name: str, address: str) -> str:
    """Return a script that starts a program and a unit of this name, which listens on `$port`."""
    return (
        f"cp /usr/local/bin/log-collector /opt/{name}; "
        f"systemd-run --collect --unit={name} /opt/{name} {address} $port; {AWAIT_PORT}"
    )


def _out_of_service() -> Iterator[OwnersDamage]:
    kind = "set aside"
    for container, proof in (*((name, proof) for name, _, proof in SERVING), *QUIET):
        for verb in ("stop", "pause", "kill"):
            inject = f"docker {verb} {container}"
            restore = f"docker unpause {container}; docker start {container}"
            yield OwnersDamage(kind, inject, inject, restore, (container,), proof)
    availability = "docker node update --availability {} $node".format
    active = availability("active")
    for what, inject, names in (
        ("drained", availability("drain"), ("drain", "drained")),
        ("paused", f"{availability('pause')}; {UPDATE} --force $queue", ("pause", "paused")),
    ):
        yield OwnersDamage(kind, f"node {what}", inject, active, names, QUEUE, "manager")
    for options, service in (
        ("", "storefront"),
        ("-reason 'new disk'", "ledger"),
        ("-service $id", "storefront"),
        ("-service $id -reason migration", "ledger"),
    ):
        find = f"id=$(curl -sf {TOKEN} {CONSUL}/agent/services | jq -r "
        find += f"'.[] | select(.Service == \"{service}\").ID')"
        inject = f"{find}; nodeagent consul maint -enable {options}"
        restore = f"{find}; nodeagent consul maint -disable {options.partition('-reason')[0]}"
        subject = f"consul maint -enable {options}".strip()
        yield OwnersDamage(kind, subject, inject, restore, ("maintenance",), is_in_consul(service))
    inject = f"nodeagent pause a new disk; systemctl stop {paths.CONSUL_UNIT}"
    both = ("pause", "paused", paths.CONSUL_UNIT)
    subject = "agent paused, and Consul stopped"
    yield OwnersDamage(kind, subject, inject, "nodeagent resume", both, is_in_consul("ledger"))
