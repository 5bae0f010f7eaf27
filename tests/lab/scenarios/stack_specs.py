"""Compares our specs with those that Docker's client sends, and generates files for that.

Whatever is not compared is listed in docs/compose.md, or has no meaning for the Engine.
"""

from __future__ import annotations

import base64
import copy
import posixpath
import random
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import yaml

from nodeagent.laptop.deploy.read.files import read_project
from nodeagent.laptop.deploy.read.project import Project
from nodeagent.laptop.deploy.translate.stack import examine, translate
from tests.lab.rig import conda
from tests.lab.scenarios import compose_files
from tests.lab.standins.recording_engine import Created, created_by

#: The client accepts these keys of a service, but does not send them as Compose would apply them.
KEYS_THAT_THE_CLIENT_IGNORES = (
    *("container_name", "depends_on", "links", "network_mode", "restart", "security_opt"),
    *("oom_score_adj", "platform", "shm_size", "tmpfs"),
)
_ZERO_HAS_A_MEANING = ("Replicas", "Parallelism", "StopGracePeriod", "Init", "Mode")
_USERS_MAPPINGS = ("Labels", "Options", "DriverOpts", "Sysctls")

EVERY_KEY = """
services:
  plain:
    image: plain
  web:
    image: registry.example.com:5000/shop/web:1
    entrypoint: [/bin/sh, -c]
    command: run --name "a b"
    hostname: "{{.Node.Hostname}}"
    working_dir: /app
    user: "1000:1000"
    init: false
    tty: true
    stdin_open: true
    read_only: true
    isolation: default
    stop_signal: SIGINT
    stop_grace_period: 1m30s
    environment: [B=2, A=, UNSET, A1=$SET]
    labels: {a: "", b: 1}
    cap_add: [net_admin, CAP_CHOWN]
    cap_drop: [ALL, CHOWN]
    dns: [9.9.9.9, 1.1.1.1]
    dns_search: example.com
    extra_hosts: ["b:10.0.0.2", "a=[::1]"]
    sysctls: {net.core.somaxconn: 1024}
    ulimits: {nproc: 9, nofile: {soft: 1, hard: 2}, core: 0, memlock: -1}
    logging: {driver: local, options: {max-file: 3}}
    healthcheck:
      {test: a b, interval: 1.5s, timeout: 9ms, retries: 2, start_period: 1h, start_interval: 2s}
    ports:
      [443:443/udp, 443:443, "80:80", 90-91:92-93, 7, {target: 1, published: 2, mode: host}]
    networks: {back: {aliases: [z, y], driver_opts: {a: b}}, outside: null, default: null}
    secrets: [word, {source: given, target: /run/secrets/given, uid: "1", gid: "2", mode: 0400}]
    configs: [{source: site, target: /etc/site}, named]
    volumes:
      - data:/data/
      - nfs:/nfs:ro,nocopy
      - /anonymous
      - /etc/ssl/:/ssl:ro,rslave
      - {type: volume, source: given, target: /given, volume: {subpath: a}}
      - {type: tmpfs, target: /tmp, tmpfs: {size: 1000000}}
      - {type: cluster, source: data, target: /cluster}
    deploy:
      replicas: 0
      labels: [a=b]
      resources:
        limits: {cpus: "0.29", memory: 1.5G, pids: 9}
        reservations:
          cpus: "1"
          memory: 8M
          generic_resources: [discrete_resource_spec: {kind: gpu, value: 1}]
      restart_policy: {condition: on-failure, delay: 1s, max_attempts: 2, window: 1m}
      placement:
        constraints: [node.role == worker, node.labels.a!=b]
        preferences: [spread: node.labels.zone]
        max_replicas_per_node: 1
      update_config:
        {parallelism: 0, delay: 1s, failure_action: rollback, monitor: 2s, max_failure_ratio: 0.1}
      rollback_config: {order: start-first}
  agent:
    image: agent
    healthcheck: {disable: true}
    networks: [host]
    deploy: {mode: global, endpoint_mode: dnsrr}
  job:
    image: job
    deploy: {mode: replicated-job, replicas: 2}
  cleanup:
    image: job
    deploy: {mode: global-job}
networks:
  default: {attachable: true}
  back:
    name: backend
    internal: true
    labels: [a=b]
    driver_opts: {encrypted: ""}
    ipam: {driver: default, config: [subnet: 10.9.0.0/24]}
  outside: {external: true}
  host: {external: true}
  unused: {}
volumes:
  data: {labels: {a: b}}
  nfs: {name: shared, driver: local, driver_opts: {type: nfs, device: ":/a"}}
  given: {external: true}
secrets:
  word: {file: content, labels: {a: b}}
  given: {external: true, name: other}
  vault: {driver: vault, driver_opts: {a: b}}
configs:
  site: {file: content, template_driver: golang}
  named: {file: content, name: a.conf}
"""
_NEEDED_KEYS = (
    *("image", "type", "source", "target", "soft", "hard", "disable", "spread", "mode"),
    "default",  # we refuse ports without a network that is not internal
)
_DURATIONS = ("0s", "1ms", "1.5s", "90s", "1h1m", "0.25h")
_OTHER_VALUES = {
    **dict.fromkeys(("delay", "monitor", "window", "interval", "stop_grace_period"), _DURATIONS),
    **dict.fromkeys(("replicas", "parallelism", "max_attempts", "retries", "pids"), (0, 1, 7)),
    **dict.fromkeys(("init", "tty", "read_only"), (True, False)),
    "cpus": ("0", "0.001", "0.07", "1.1", "16"),
    "memory": ("4194304", "4m", "5000kb", "0.3g"),
    "condition": ("any", "none"),
}


def generate(seed: int) -> str:
    """Return EVERY_KEY without some of a service's keys and items, and with other values."""
    chance = random.Random(seed)

    def vary(key: str, value: Any) -> Any:
        if isinstance(value, dict):
            kept = [each for each in value if each in _NEEDED_KEYS or chance.random() < 0.7]
            return {each: vary(each, value[each]) for each in kept}
        if isinstance(value, list):
            items = chance.sample(value, chance.randint(1, len(value)))
            return [vary("", each) for each in items]
        return chance.choice(_OTHER_VALUES.get(key, [value]))

    content = yaml.safe_load(EVERY_KEY)
    content["services"]["web"] = vary("web", content["services"]["web"])
    return yaml.safe_dump(content)


def compare(text: str, directory: Path) -> list[str]:
    """Return the differences for a file like EVERY_KEY, which both have to accept."""
    file, variables = directory / "compose.yaml", {"SET": "1"}
    file.write_text(text)
    (directory / "content").write_text("text")
    project = read_project([file], variables, name="shop")
    translate(project)
    return differences(project, created_by(conda.docker_client(), "shop", [file], variables))


def differences(project: Project, sent: Created) -> list[str]:
    """Return a line for each field in which our specs differ from those that the client sent."""
    lines = compose_files.differences(_ours(project), _theirs(sent, project))
    return [line.replace("but Compose has", "but the client sends") for line in lines]


def _ours(project: Project) -> Created:
    """Return the specs of a project without the keys that the client ignores."""
    model = copy.deepcopy(project.model)
    for service in model["services"].values():
        for key in KEYS_THAT_THE_CLIENT_IGNORES:
            service.pop(key, None)
        if service.get("entrypoint") == []:
            del service["entrypoint"]
        for port in service.get("ports", ()):
            port.pop("host_ip", None)  # we refuse it, and the client publishes the port anyway
        for mount in service.get("volumes", ()):
            mount.get("tmpfs", {}).pop("mode", None)
            mount.get("bind", {}).pop("recursive", None)
    specs, _ = examine(replace(project, model=model, local_mounts={}))
    created: Created = {
        "services": {each.name: each.spec for each in specs.services},
        "networks": {each.name: each.spec for each in specs.networks if each.spec},
        "configs": {},
        "secrets": {},
    }
    for file in specs.files:
        if file.spec:
            data = base64.b64encode(file.content).decode()
            created[f"{file.kind}s"][file.name] = file.spec | {"Data": data}
    return _comparable(created)


def _theirs(created: Created, project: Project) -> Created:
    created = copy.deepcopy(created)
    for key, service in project.model["services"].items():
        task = created["services"][f"{project.name}_{key}"]["TaskTemplate"]
        if "restart_policy" not in service.get("deploy", {}):
            task.pop("RestartPolicy", None)  # from `restart`
    for network in created["networks"].values():
        network.pop("CheckDuplicate", None)
        if network["Driver"] == "bridge":
            network["Driver"] = "overlay"
            options = network.get("Options") or {}
            network["Options"] = {key: options[key] for key in options if ".bridge." not in key}
    return _comparable(created)


def _comparable(created: Created) -> Created:
    created = copy.deepcopy(created)
    for spec in created["services"].values():
        _fill_in_defaults(spec)
        container = spec["TaskTemplate"]["ContainerSpec"]
        image = re.sub(r"^(index\.)?docker\.io/(library/)?|^library/", "", container["Image"])
        container["Image"] = image.removesuffix(":latest")
        container["Env"] = [each.replace('{{"{{"}}', "{{") for each in container.get("Env", ())]
        container["Hosts"] = sorted(container.get("Hosts", ()))
        for mount in container.get("Mounts", ()):
            mount["Target"] = posixpath.normpath(mount["Target"])
            mount.pop("Consistency", None)  # the Engine drops it
        for kind in ("Config", "Secret"):
            for reference in container.get(f"{kind}s", ()):
                reference.pop(f"{kind}ID", None)
            # The client's order is random if one is mounted twice.
            container.get(f"{kind}s", []).sort(key=lambda each: each["File"]["Name"])
    return {section: _without_empty(objects) for section, objects in created.items()}


def _fill_in_defaults(spec: dict[str, Any]) -> None:
    [(mode, counts)] = spec["Mode"].items()
    names = {"Replicated": ["Replicas"], "ReplicatedJob": ["MaxConcurrent", "TotalCompletions"]}
    spec["Mode"] = [mode, *(counts.get(name, 1) for name in names.get(mode, ()))]
    ports = spec["EndpointSpec"].get("Ports", [])
    for port in ports:
        port.setdefault("Protocol", "tcp")
        port.setdefault("PublishMode", "ingress")
    unique = {str(sorted(port.items())): port for port in ports}
    ports[:] = [unique[key] for key in sorted(unique)]


def _without_empty(value: Any) -> Any:
    if isinstance(value, list):
        return [_without_empty(each) for each in value]
    if not isinstance(value, dict):
        return value
    kept = {}
    for key, inner in value.items():
        plain = inner if key in _USERS_MAPPINGS else _without_empty(inner)
        if plain or (key in _ZERO_HAS_A_MEANING and plain == 0):
            kept[key] = plain
    return kept
