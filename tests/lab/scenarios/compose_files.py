"""Compose files for tests: public ones, seeded ones, and what Compose itself reads in them."""

from __future__ import annotations

import copy
import json
import os
import random
import struct
import subprocess
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from nodeagent.laptop.deploy.read.files import read_project
from nodeagent.laptop.deploy.read.project import Project
from tests.lab.rig import conda


@dataclass
class Example:
    """The arguments for reading a project."""

    paths: list[Path]
    environment: dict[str, str] = field(default_factory=dict)
    profiles: list[str] = field(default_factory=list)
    env_files: list[Path] = field(default_factory=list)

    def read(self) -> Project:
        return read_project(
            self.paths, self.environment, profiles=self.profiles, env_files=self.env_files
        )


def write_files(directory: Path, files: Mapping[str, str]) -> None:
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text, encoding="utf-8")


# -- Public files


def public_checkouts() -> list[Path]:
    """The directories in PUBLIC_STACKS, separated by colons, such as docker/awesome-compose."""
    return [Path(each) for each in os.environ.get("PUBLIC_STACKS", "").split(":") if each]


def public_files(checkout: Path) -> list[Path]:
    patterns = ("*/*compose.y*ml", "stacks/*.yml", "examples/**/*compose*.y*ml")
    return sorted({file for pattern in patterns for file in checkout.glob(pattern)})


# -- The comparison with Compose


class ComposeRefuses(Exception):
    """`docker-compose config` has failed."""


def differences_from_compose(example: Example) -> list[str]:
    """Return our problems, and where our model differs; raises ComposeRefuses."""
    theirs, project = composes_model(example), example.read()
    if project.inactive_services and "default" not in project.model.get("networks", {}):
        theirs["networks"] = {k: v for k, v in theirs.get("networks", {}).items() if k != "default"}
        theirs = {key: value for key, value in theirs.items() if value}
    return [*map(str, project.problems), *differences(comparable(project), theirs)]


def composes_model(example: Example) -> dict[str, Any]:
    """Return the output of `docker-compose config` without its `$$` and what has no effect."""
    options = [f"--file={path}" for path in example.paths]
    options += [f"--profile={profile}" for profile in example.profiles]
    options += [f"--env-file={path}" for path in example.env_files]
    command = ["--all-resources", "config", "--no-consistency", "--format=json"]
    done = subprocess.run(
        [conda.compose(), *options, *command],
        env=example.environment,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    if done.returncode:
        raise ComposeRefuses(done.stderr.strip())
    model = json.loads(done.stdout.replace("$$", "$"))
    for service in model["services"].values():
        service.pop("label_file", None)  # its labels are in `labels`
    return {key: value for key, value in model.items() if not key.startswith("x-")}


def comparable(project: Project) -> dict[str, Any]:
    """Return our model with the default names of its resources."""
    model = copy.deepcopy(project.model)
    for section in ("networks", "volumes", "configs", "secrets"):
        for key, entry in model.get(section, {}).items():
            entry.setdefault("name", f"{project.name}_{key}")
    return model


def differences(ours: Any, theirs: Any, path: str = "") -> Iterator[str]:
    if isinstance(ours, dict) and isinstance(theirs, dict):
        for key in sorted(ours.keys() | theirs.keys()):
            mine, other = ours.get(key, "(missing)"), theirs.get(key, "(missing)")
            yield from differences(mine, other, f"{path}.{key}")
    elif isinstance(ours, list) and isinstance(theirs, list) and len(ours) == len(theirs):
        for number, (mine, other) in enumerate(zip(ours, theirs, strict=True)):
            yield from differences(mine, other, f"{path}.{number}")
    elif isinstance(ours, float) and type(theirs) in (int, float):  # Compose has only 32 bits
        if struct.pack("f", ours) != struct.pack("f", theirs):
            yield f"{path}: {ours}, but Compose has {theirs}"
    elif ours != theirs or type(ours) is not type(theirs):
        yield f"{path}: {ours!r}, but Compose has {theirs!r}"


# -- Seeded files

# A key, and the values that it can have. A dict has keys of its own, of which some are chosen.
_SETTINGS = [
    "[A=1, B=two words, C]",
    "[A=, 'D=a=b', 'E=${WORD}']",
    "{A: 1.10, B: true, C: null, F: 0440}",
    "{D: '', E: $WORD$$, G: 1e7, H: 22:22, I: on, J: 1_000, K: 0x1F, L: -.5}",
    "{WORD: null, FROM_FILE: '${UNSET:-${NUMBER}}', M: '${EMPTY:+x}${EMPTY-y}'}",
    "{}",  # Compose cannot merge two of these in a volume or a network
]
_COMMANDS = [
    "[serve, --port, '80']",
    """sh -c 'echo "a  b" $$HOME'""",
    r"""run "a\"b" c\ d '' e"f"g ${WORD}""",
    "''",
    "[]",
    "null",
]
_DURATIONS = ["90s", "1h", "1.5m", "250ms", "0s", "1m0.5s", "36h10us", "'${NUMBER}s'"]
_SIZES = ["512m", "1G", "1.5gb", "1048576", "'64 kb'", "'${NUMBER}MiB'", "0"]
_COUNTS = ["0", "1", "3", "'${NUMBER}'"]
_FLAGS = ["true", "false", "'${FLAG}'", "'true'"]
_UPDATE = {
    "parallelism": _COUNTS,
    "delay": _DURATIONS,
    "monitor": _DURATIONS,
    "order": ["start-first", "stop-first"],
    "failure_action": ["rollback", "pause"],
    "max_failure_ratio": ["0", "0.3", "'0.5'"],
}
_LIMITS = {"cpus": ["0.5", "'0.25'", "2", "'${NUMBER}'"], "memory": [*_SIZES[:3], *_SIZES[4:6]]}
_SERVICE: dict[str, Any] = {
    "image": ["nginx", "'postgres:${NUMBER}'", "'${UNSET:-redis}:7'"],
    "command": _COMMANDS,
    "entrypoint": _COMMANDS,
    "environment": _SETTINGS,
    "labels": _SETTINGS,
    "env_file": [
        "one.env",
        "[two.env, one.env]",
        "[{path: none.env, required: false}, {path: raw.env, format: raw}]",
    ],
    "label_file": ["[labels.env]"],
    "ports": [
        "['443:443/tcp', '443:443/udp']",
        "[80, 22:22, '8080:80', '443:443']",
        "['8-11:8-11', '9000-9002:90', '127.0.0.1:53:53/udp', '[::1]::54']",
        "[{target: 80, published: '8080', mode: host}, {target: '${NUMBER}', protocol: udp}]",
        "[{target: 81, published: 8081, name: web, app_protocol: http}]",
        "[]",
    ],
    "volumes": [
        "[data:/data, './site:/srv/:ro', /cache]",
        "['logs:/data:nocopy', '~/keys:/keys:ro,z', '/run:/run:rshared', '../up:/srv']",
        "[{type: volume, source: data, target: /db, read_only: false, volume: {subpath: a}}]",
        "[{type: bind, source: here, target: /srv, bind: {create_host_path: false}}]",
        "[{type: tmpfs, target: /cache, tmpfs: {size: 10m, mode: 01777}}]",
    ],
    "configs": [
        "[site]",
        "[{source: site, target: /a}, {source: site, target: /b, mode: 0440}]",
        "[{source: inline, target: /a, uid: '1', gid: '2', mode: '644'}]",
    ],
    "secrets": [
        "[key]",
        "[{source: token, target: /run/secrets/key}]",
        "[{source: key, target: k}]",
    ],
    "networks": [
        "[front]",
        "[default, back]",
        "{front: {aliases: [a, b]}}",
        "{front: {aliases: [b, c]}, back: }",
    ],
    "depends_on": [
        "[db]",
        "{db: {condition: service_healthy, restart: true}}",
        "{db: {condition: service_started, required: false}}",
    ],
    "links": ["[db]", "['db:database']"],
    "healthcheck": {
        "test": ["curl -f localhost", "[CMD, 'true']", "[NONE]"],
        "interval": _DURATIONS,
        "start_period": _DURATIONS,
        "retries": _COUNTS,
        "disable": _FLAGS,
    },
    "deploy": {
        "replicas": _COUNTS,
        "labels": _SETTINGS,
        "update_config": _UPDATE,
        "rollback_config": _UPDATE,
        "resources": {"limits": _LIMITS, "reservations": _LIMITS},
        "restart_policy": {
            "condition": ["any", "none"],
            "delay": _DURATIONS,
            "max_attempts": _COUNTS,
        },
        "placement": {
            "constraints": ["[node.role == worker]", "[node.labels.a==b, node.role == worker]"],
            "preferences": ["[{spread: node.labels.zone}]"],
            "max_replicas_per_node": _COUNTS,
        },
    },
    "logging": {"driver": ["local", "syslog"], "options": ["{max-size: 1m}", "{max-file: 3}"]},
    "ulimits": {"nofile": ["1024", "{soft: 0, hard: 20}"], "memlock": ["-1", "0"]},
    "build": ["./app", "{dockerfile: Other, args: [WORD, UNSET, A=1]}", "{context: .., target: b}"],
    "extra_hosts": ["['b:10.0.0.2', a=10.0.0.1]", "{a: 10.0.0.1, c: ['::1', 10.0.0.3]}"],
    "sysctls": ["[net.core.somaxconn=1024]", "{net.core.somaxconn: 1, kernel.shmmax: 2}"],
    "dns": ["10.0.0.1", "[10.0.0.2, 10.0.0.1]"],
    "tmpfs": ["/tmp", "['/run:size=1m', /tmp]"],
    "cap_add": ["[NET_ADMIN]", "[SYS_TIME, NET_ADMIN]"],
    "devices": ["[/dev/fuse]", "['/dev/a:/dev/fuse:r']"],
    "expose": ["[80]", "['81', 80]"],
    "user": ["'1000:1000'", "''"],
    "restart": ["'no'", "always", "on-failure:3"],
    "pull_policy": ["if_not_present", "always"],
    "cpus": _LIMITS["cpus"],
    "stop_grace_period": _DURATIONS,
    "x-note": ["{any: thing}"],
    **dict.fromkeys(("mem_limit", "shm_size"), _SIZES),
    **dict.fromkeys(("init", "read_only", "tty"), _FLAGS),
}
_VOLUME = {
    "driver": ["local"],
    "labels": _SETTINGS[:-1],
    "driver_opts": ["{type: nfs}", "{size: 1}"],
}
_NETWORK = {
    "name": ["shared", "'${COMPOSE_PROJECT_NAME}-net'"],
    "driver": ["overlay", "bridge"],
    "labels": _SETTINGS[:-1],
    "attachable": _FLAGS,
    "enable_ipv6": _FLAGS,
    "ipam": {
        "config": [
            "[{subnet: 10.1.0.0/24}]",
            "[{subnet: 10.1.0.0/24, gateway: 10.1.0.1}]",
            "[{subnet: 10.2.0.0/24}]",
        ]
    },
}
_RESOURCES: dict[str, Any] = {
    "volumes": {"data": _VOLUME, "logs": ["null", "{external: true}", "{name: all-logs}"]},
    "networks": {"front": _NETWORK, "back": ["null", "{external: true, name: edge}"]},
    "configs": {"site": ["{file: ./one.env}", "{file: two.env}"], "inline": ["{content: $WORD}"]},
    "secrets": {"key": ["{file: raw.env, name: key}"], "token": ["{environment: WORD}"]},
}
_ENV_LINES = [
    "A=from a file",
    "export B = spaced  # comment",
    "C=a#b\t# c",
    r"N='a\\b \n $WORD \' c'",
    r'O="a\\b \n \t \" \$WORD $WORD \0101 \x" # comment',
    'P="two\nlines"',
    "Q: like YAML",
    "R=${A:-none}-${WORD}-$$",
    "WORD",
    "UNSET",
    "S=",
    "T= # no comment",
    "# A=comment",
    "",
    "a.b-c=1",
]


def generate(seed: int, directory: Path) -> Example:
    """Write a project with overrides, env files, `extends` and `include`, which Compose accepts."""
    chance = random.Random(seed)
    files = {".env": "NUMBER=2\nFLAG=false\nEMPTY=\nWORD=file\n", "other.env": "NUMBER=4\n"}
    for folder in ("", "lib/", "part/"):
        for name in ("one.env", "two.env"):
            files[folder + name] = "\n".join(chance.choices(_ENV_LINES, k=6)) + "\n"
        files[f"{folder}raw.env"] = f"A='raw' $WORD # {folder}\n  # comment\nWORD\n"
        files[f"{folder}labels.env"] = f"A=label\nZ='{folder}'\n"
    files["part/.env"] = "NUMBER=9\nOWN=part\n"
    files["lib/base.yml"] = _file({"root": _service(chance), "base": _service(chance, "root")})
    files["part/compose.yml"] = _file({"part": _service(chance, own={"hostname": "$OWN"})})
    profile = {"profiles": chance.choice(["[debug]", "[tools, debug]", "[]"])}
    services = {
        "db": _service(chance),
        "web": _service(chance, chance.choice(["", "db", "{file: lib/base.yml, service: base}"])),
        "tool": _service(chance, chance.choice(["", "web"]), profile),
    }
    top = chance.choice(["", "name: shop\n", "version: '3.8'\n"])
    top += chance.choice(["", "include: [part/compose.yml]\n"])
    files["compose.yml"] = top + _file(services, chance)
    overrides = [f"override-{number}.yml" for number in range(chance.randrange(3))]
    for name in overrides:
        changed = {key: _choose(_SERVICE, chance, 0.3, has_tags=True) for key in ("web", "tool")}
        files[name] = _file(changed, chance)
    write_files(directory, files)
    environment = {"HOME": "/home/me"} | chance.choice(
        [
            {},
            {"WORD": "a shell"},
            {"COMPOSE_PROJECT_NAME": "other"},
            {"COMPOSE_PROFILES": "a,tools"},
        ]
    )
    return Example(
        [directory / name for name in ("compose.yml", *overrides)],
        environment,
        chance.choice([[], [], ["debug"], ["*"]]),
        chance.choice([[], [directory / ".env", directory / "other.env"]]),
    )


def _service(chance: random.Random, base: str = "", own: Mapping[str, str] = {}) -> dict[str, Any]:
    service = {"image": "app"} | _choose(_SERVICE, chance, 0.4, has_tags=bool(base)) | dict(own)
    return service | ({"extends": base} if base else {})


def _choose(
    table: Mapping[str, Any], chance: random.Random, share: float, has_tags: bool = False
) -> dict[str, Any]:
    """Return some of a table's keys, each with one of its values as YAML."""
    chosen: dict[str, Any] = {}
    for key, options in table.items():
        if chance.random() > share:
            continue
        if isinstance(options, dict):
            chosen[key] = _choose(options, chance, 0.6, has_tags)
            continue
        value = chance.choice(options)
        tag = chance.choice(["!reset ", "!override ", *[""] * 8]) if has_tags else ""
        chosen[key] = tag + value if value[0] in "[{" or "reset" in tag else value
    return chosen


def _file(services: Mapping[str, Any], chance: random.Random | None = None) -> str:
    content = {"services": services}
    if chance:
        content |= {key: _choose(table, chance, 0.8) for key, table in _RESOURCES.items()}
    return "".join(_lines(content, ""))


def _lines(content: Mapping[str, Any], indent: str) -> Iterator[str]:
    for key, value in content.items():
        if isinstance(value, dict) and value:
            yield f"{indent}{key}:\n"
            yield from _lines(value, indent + "  ")
        else:
            yield f"{indent}{key}: {value}\n"
