"""Repositories with `build:` on an owner's laptop, which the tests edit and deploy.

The kernel that the machines share may have no IPVS. So each service has `endpoint_mode: dnsrr`, and
ports are published in host mode.
"""

from __future__ import annotations

import contextlib
import random
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

import yaml

from nodeagent.core import paths
from nodeagent.machine.image_store import references
from nodeagent.machine.image_store.store import ClusterImages
from tests.lab.clusters import cluster
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios import volumes
from tests.lab.scenarios.volumes import Owner
from tests.lab.standins.laptop_docker import BASE_IMAGE

Files = Mapping[str, str | bytes | None]  # by their paths; None deletes one
ANSWER_S = 180
MB = 10**6

SHOP_PASSWORD = "hush-4711"
#: A typical small project, as its author wrote it for Compose.
SHOP_COMPOSE = """\
x-app: &app {build: ., env_file: .env, restart: unless-stopped}
services:
  web:
    <<: *app
    volumes: [./data/uploads:/app/uploads]
    healthcheck: {test: wget -qO- 127.0.0.1:8000/health, interval: 10s}
    depends_on: {migrate: {condition: service_completed_successfully}}
  worker: {<<: *app, command: /app/worker, volumes: [./data/uploads:/app/uploads]}
  migrate: {<<: *app, command: /app/migrate, restart: "no", depends_on: {db: {condition: service_healthy}}}
  db:
    image: postgres:17
    environment: {POSTGRES_USER: shop, POSTGRES_PASSWORD_FILE: /run/secrets/pw}
    secrets: [pw]
    ports: ["5432:5432"]
    volumes: [pgdata:/var/lib/postgresql/data]
    healthcheck: {test: pg_isready -U shop, interval: 5s}
  caddy:
    image: caddy:2
    ports: ["80:80"]
    volumes: ["./Caddyfile:/etc/caddy/Caddyfile:ro", "./static:/srv:ro", caddy:/data]
secrets: {pw: {environment: POSTGRES_PASSWORD}}
volumes: {pgdata: {}, caddy: {}}
"""  # noqa: E501 (the author's line)
_DNSRR = "deploy: {endpoint_mode: dnsrr}"
_FOR_THE_LAB = {
    "unless-stopped}": f"unless-stopped, {_DNSRR}}}",
    '["5432:5432"]': f"[{{published: 5432, target: 5432, mode: host}}]\n    {_DNSRR}",
    '["80:80"]': f"[{{published: 80, target: 80, mode: host}}]\n    {_DNSRR}",
}
_CADDYFILE = """\
:80 {
	handle_path /static/* {
		root * /srv
		file_server
	}
	handle {
		reverse_proxy web:8000
	}
}
"""
_UNTIL_STOPPED = "trap 'exit 0' TERM\nwait\n"

_SITE_COMPOSE = """\
services:
  web:
    build: .
    stop_signal: KILL
    ports: [{{published: {port}, target: 80, mode: host}}]
    volumes: ["./static:/www/static:ro"]
    deploy:
      mode: global
      endpoint_mode: dnsrr
      update_config: {{parallelism: 0}}
"""
SITE_DOCKERFILE = f"""\
FROM {BASE_IMAGE}
COPY filling /filling
COPY index.html /www/index.html
CMD ["httpd", "-f", "-h", "/www"]
"""


def shop_code(answer: str) -> Files:
    pages = f"mkdir -p /tmp/www\ncd /tmp/www\necho ok >health\necho '{answer}' >index.html\n"
    return {"web": f"#!/bin/sh\n{pages}httpd -f -p 8000 &\n{_UNTIL_STOPPED}"}


def shop() -> Files:
    """A web server, a worker and a migration from one Dockerfile, with PostgreSQL and Caddy."""
    compose = SHOP_COMPOSE
    for old, new in _FOR_THE_LAB.items():
        compose = compose.replace(old, new)
    return {
        "compose.yaml": compose,
        "Dockerfile": f'FROM {BASE_IMAGE}\nCOPY . /app\nCMD ["/app/web"]\n',
        ".dockerignore": ".git\nstatic\n",
        ".env": f"POSTGRES_PASSWORD={SHOP_PASSWORD}\n",
        "Caddyfile": _CADDYFILE,
        "static/style.css": "red\n",
        "static/old.css": "old\n",
        "worker": f"#!/bin/sh\nsleep 1d &\n{_UNTIL_STOPPED}",
        "migrate": "#!/bin/sh\nuntil nc db 5432 </dev/null; do sleep 1; done\necho migrated\n",
        **shop_code("release 1"),
    }


def site(port: int) -> Files:
    """A web server on each node. Its image has a layer for `filling`, and one for `index.html`."""
    return {
        "compose.yaml": _SITE_COMPOSE.format(port=port),
        "Dockerfile": SITE_DOCKERFILE,
        "filling": "",
        "index.html": "release 1\n",
        "static/style.css": "red\n",
    }


def filling(size_mb: int) -> Files:
    """A layer that no store has yet, and that cannot be compressed."""
    return {"filling": random.randbytes(size_mb * MB)}


@dataclass
class Checkout:
    """A directory in the laptop's home, after which its stack is named."""

    owner: Owner
    name: str

    @classmethod
    def clone(cls, owner: Owner, name: str, files: Files) -> Checkout:
        """Commit the files to a new repository, and clone it."""
        origin = cls(owner, f"origin/{name}")
        origin.write(files)
        origin.must("git init -q")
        origin.commit({})
        owner.laptop.must(f"git clone -q {origin.name} {name}")
        return cls(owner, name)

    @property
    def path(self) -> Path:
        return self.owner.laptop.home / self.name

    def type(self, text: str) -> str:
        return self.owner.laptop.type(f"cd {self.name}\n{text}")

    def must(self, text: str) -> str:
        return self.owner.laptop.must(f"cd {self.name}\n{text}")

    def write(self, files: Files) -> None:
        for name, content in files.items():
            path = self.path / name
            if content is None:
                path.unlink()
                continue
            path.parent.mkdir(parents=True, exist_ok=True)
            data = content.encode() if isinstance(content, str) else content
            path.write_bytes(data)
            path.chmod(0o755 if data.startswith(b"#!") else 0o644)

    def commit(self, files: Files) -> None:
        self.write(files)
        author = "-c user.name=Olga -c user.email=olga@example.com"
        self.must(f"git add {' '.join(files) or '.'} && git {author} commit -qm Change")

    def deploy(self, files: Files | None = None) -> str:
        self.write(files or {})
        return self.must("nodeagent deploy")

    def tasks(self) -> dict[str, str]:
        """Return the ids of the running tasks of the stack, by the tasks' names."""
        running = "--filter desired-state=running --format '{{.Name}} {{.ID}}'"
        lines = manager(self.owner).sh(f"docker stack ps {self.name} {running}").splitlines()
        return dict(line.removeprefix(f"{self.name}_").split() for line in lines)

    def image(self, service: str = "web") -> str:
        template = "{{.Spec.TaskTemplate.ContainerSpec.Image}}"
        inspect = f"docker service inspect -f {template} {self.name}_{service}"
        return manager(self.owner).sh(inspect)

    def layers(self, server: Machine) -> list[str]:
        """Return the digests of the layers of `web`, the lowest first."""
        parts = store_of(server).parts(references.image_digest(self.image()))
        return [part.digest for part in parts if "layer" in part.media_type]


@contextlib.contextmanager
def owner(lab: Lab, home: Path, *, has_storage: bool = False) -> Iterator[Owner]:
    """Yield an owner without machines, who has no storage for backups unless he asks for it."""
    with volumes.owner(lab, home) as made:
        if not has_storage:
            settings = {"consul": cluster.cluster_file(lab)["consul"]}
            (home / "demo/cluster.yaml").write_text(yaml.safe_dump(settings))
            (home / "demo/restic.env").unlink()
        yield made


def servers(owner: Owner) -> list[Machine]:
    return [machine for name, machine in owner.machines.items() if name.startswith("server")]


def manager(owner: Owner) -> Machine:
    return next(server for server in servers(owner) if server.running)


def store_of(server: Machine) -> ClusterImages:
    """The store of a running server, to be read from the box."""
    return ClusterImages(cluster.inside(server, str(paths.IMAGE_STORE)))


def page(machine: Machine, port: int, path: str = "") -> str:
    """Return what a client gets from this node; "" if the request fails."""
    url = f"http://{machine.address}:{port}/{path}"
    return machine.lab.run("curl", "-sfm", "10", url, check=False).stdout.strip()


def wait_page(machines: Iterable[Machine], port: int, text: str) -> None:
    machines = list(machines)

    def do_all_answer() -> bool | Waiting:
        pages = {machine.name: page(machine, port) for machine in machines}
        return set(pages.values()) == {text} or Waiting(pages)

    wait_until(do_all_answer, ANSWER_S, f"all nodes to answer {text!r}", pause_s=0.5)


def prune(checkout: Checkout, node: Machine) -> None:
    """Remove the task of `web` from a node, with all unused images, so that it has to pull."""
    image, server = checkout.image(), manager(checkout.owner)
    server.sh(f"docker node update --availability pause {node.name}")
    try:
        node.sh(
            f"docker ps -aqf name={checkout.name}_web | xargs -r docker rm --force; "
            "docker container prune --force; docker image prune --all --force",
            timeout_s=120,
        )
        assert node.run("docker", "image", "inspect", image, check=False).returncode != 0
    finally:
        server.sh(f"docker node update --availability active {node.name}")
