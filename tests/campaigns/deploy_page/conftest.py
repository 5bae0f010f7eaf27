"""A server, a worker, a private registry, and a reader with the repository of an application.

What differs from the page: the lab's registry takes the place of ghcr.io, and the images are
stand-ins. A third machine provides the laptop's own Engine, and runs the database that is imported.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.lab.clusters import cluster
from tests.lab.rig import conda, host, images, pages
from tests.lab.rig.flavours import FLAVOURS
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import BRIDGE, Lab, Machine
from tests.lab.rig.pages import Command, File
from tests.lab.standins import registry, repositories, standin_images
from tests.lab.standins.account import let_in, make_laptop
from tests.lab.standins.laptop import Laptop
from tests.lab.standins.reader import Reader

TIMEOUT_S = 300
NUMBERS = {"server1": 11, "worker1": 21, "builder": 31}  # the last part of their addresses
BUILDER = f"192.0.2.{NUMBERS['builder']}"
IMAGE = f"{registry.ENDPOINT}/example/shop"
TOKENS = {"reader": "readers-token"}  # the passwords of the registry's accounts
_OWN_NAMES = {"ghcr.io": registry.ENDPOINT, "old.example.com": BUILDER}
#: Each section builds on those before it.
_SECTIONS = (
    "deploy.md#deploy-a-stack",
    "compose.md#fix-a-file-without-editing-it",
    "deploy.md#build-your-own-images",
    "deploy.md#secrets-and-env",
    "recipes.md#import-a-database",
    "deploy.md#migrations-and-other-jobs",
    "recipes.md#run-a-cron-job",
    "recipes.md#upgrade-postgresql",
    "recipes.md#deploy-from-github-actions",
)

#: The stand-in for the reader's application. It has psql and BusyBox, and declares no volume.
APPLICATION = {
    "Dockerfile": """\
FROM scratch
COPY --from=postgres:17 / /
ENV PATH=/usr/local/bin:/bin
STOPSIGNAL SIGINT
COPY . /app
CMD ["/app/serve"]
""",
    "version": "1.0",
    "serve": "#!/bin/sh\ntrap exit INT\nhttpd -f -p 8080 -h /app &\nwait\n",
    "sql": """\
#!/bin/sh
export PGPASSWORD="$(cat /run/secrets/db_password)"
exec /usr/lib/postgresql/17/bin/psql --host db --username shop -At --command "$1"
""",
    "migrate": '#!/bin/sh\nexec /app/sql "ALTER TABLE orders ADD IF NOT EXISTS paid boolean"\n',
    "cleanup": "#!/bin/sh\nexec /app/sql \"SELECT 'cleaned up after ' || item FROM orders\"\n",
}


class Developer(Reader):
    """A reader who merges the parts of stack.yaml, and keeps the variables that are exported."""

    def follow_until(self, words: str) -> None:
        """Go on until the next command or file with these words."""
        while words not in self.left[0].text:
            self.next_step()

    def next_step(self) -> None:
        step = self.left.pop(0)
        if isinstance(step, File):
            self.save(step)
        elif step.text.startswith("export "):
            self.laptop.assign(step.text)
        else:
            self.type(step)

    def save(self, file: File) -> None:
        path = self.laptop.home / file.name
        text = file.text
        if path.exists():
            text = yaml.safe_dump(_merged(yaml.safe_load(path.read_text()), yaml.safe_load(text)))
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)

    def commit(self, version: str) -> None:
        """Commit everything that git does not ignore, as a new version of the application."""
        (self.laptop.home / "version").write_text(version)
        author = "-c user.name=Reader -c user.email=reader@example.com"
        self.laptop.must(f"git add --all && git {author} commit --quiet --message {version}")

    def in_container(self, service: str, command: str) -> str:
        said = self.laptop.must(f"nodeagent exec demo {service} -- {command} 2>/dev/null")
        return said.removesuffix("exit 0").strip()

    def served_version(self) -> str:
        """The published port cannot be used, because these machines' kernel has no IPVS."""
        return self.in_container("shop_web", "wget -qO- 127.0.0.1:8080/version")

    def query(self, sql: str) -> str:
        """The answer that the application gets, with its password and over the stack's network."""
        return self.in_container("shop_web", f"/app/sql '{sql}'")


def _merged(old: Any, new: Any) -> Any:
    if not (isinstance(old, dict) and isinstance(new, dict)):
        return new
    return old | {key: _merged(old.get(key), value) for key, value in new.items()}


def write_accounts(directory: Path, *names: str) -> None:
    """Let only these accounts in. The registry reads the file again when it has changed."""
    lines = []
    for name in names:
        script = f"print crypt('{TOKENS[name]}', '$2b$05$abcdefghijklmnopqrstuv')"
        lines.append(f"{name}:{host.run('perl', '-e', script).stdout}\n")
    host.write_atomically(directory / "accounts", "".join(lines))


def make_computer(lab: Lab, directory: Path) -> tuple[Laptop, str]:
    """Return a shell in the empty directory `shop`, with nodeagent and docker, and its SSH key."""
    key = make_laptop(directory)
    (directory / "bin/nodeagent").symlink_to(cluster.release())
    docker = images.debian_rootfs(FLAVOURS["trixie"]) / "usr/bin/docker"
    (directory / "bin/docker").symlink_to(docker)
    (directory / "docker/cli-plugins").mkdir(parents=True)
    (directory / "docker/cli-plugins/docker-buildx").symlink_to(conda.buildx())
    (directory / "shop").mkdir()
    environment = {
        "XDG_CACHE_HOME": str(directory / "cache"),
        "DOCKER_CONFIG": str(directory / "docker"),
        "DOCKER_HOST": f"ssh://root@{BUILDER}",
    }
    return Laptop(lab, directory / "shop", environment, f"PATH={directory}/bin:$PATH\n"), key


def _steps() -> Iterator[Command | File]:
    for step in pages.steps(*_SECTIONS):
        text = step.text
        for printed, own in _OWN_NAMES.items():
            text = text.replace(printed, own)
        yield replace(step, text=text)


@pytest.fixture(scope="module")
def registry_directory(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    directory = tmp_path_factory.mktemp("registry")
    with registry.started(lab, directory):
        write_accounts(directory, *TOKENS)
        yield directory


@pytest.fixture(scope="module")
def computer(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> tuple[Laptop, str]:
    return make_computer(lab, tmp_path_factory.mktemp("laptop"))


@pytest.fixture(scope="module")
def machines(
    lab: Lab, registry_directory: Path, computer: tuple[Laptop, str]
) -> Iterator[dict[str, Machine]]:
    """Plain machines, with the public images that they would pull."""
    _, key = computer
    urls = [lab.serve(standin_images.archive(f"postgres:{major}")) for major in (17, 18)]
    with contextlib.ExitStack() as undo:
        lab.run("ip", "address", "add", "192.0.2.1/24", "dev", BRIDGE)
        undo.callback(lab.run, "ip", "address", "delete", "192.0.2.1/24", "dev", BRIDGE)
        made = {}
        for name, number in NUMBERS.items():
            machine = made[name] = lab.machine(name, address=f"10.10.0.{number}")
            undo.callback(machine.destroy)
            let_in(machine, f"192.0.2.{number}", key)
            repositories.use_only(machine, repositories.nftables_source(lab))
            registry.trust(machine, registry_directory / "ca.crt")
            machine.boot()
        for machine in made.values():
            machine.wait_booted(TIMEOUT_S)
        for url in urls:
            cluster.on_all([*made.values()], f"curl -sSf {url} | docker load")
        yield made


@pytest.fixture(scope="module")
def reader(lab: Lab, machines: dict[str, Machine], computer: tuple[Laptop, str]) -> Developer:
    """At the top of deploy.md: the cluster is ready, and version 1.0 is in the registry."""
    laptop, _ = computer
    home, consul = laptop.home, images.consul_archive()
    source = {"archive": lab.serve(consul, "consul.tar"), "sha256": cluster.digest(consul)}
    (home / "demo").mkdir(0o700)
    settings = {"consul": {"image": images.CONSUL_IMAGE, **source}, "ports": {"cluster": "closed"}}
    (home / "demo/cluster.yaml").write_text(yaml.safe_dump(settings))
    nodes = ("server1", "worker1")
    lines = [f"{name} 192.0.2.{NUMBERS[name]} {machines[name].address}\n" for name in nodes]
    (home.parent / "machines.txt").write_text("".join(lines))
    laptop.must("nodeagent bootstrap demo ../machines.txt")

    for name, text in APPLICATION.items():
        (home / name).write_text(text)
        (home / name).chmod(0o755)
    reader = Developer(laptop, _steps(), TIMEOUT_S)
    laptop.must("git init --quiet && echo '*.dump' > .gitignore")
    login = f"docker login {registry.ENDPOINT} --username reader"
    laptop.must(f"{login} --password-stdin <<< {TOKENS['reader']}")
    laptop.must(f"docker build --tag {IMAGE}:1.0 . && docker push {IMAGE}:1.0")
    return reader


@pytest.fixture
def old_database(reader: Developer, machines: dict[str, Machine]) -> Iterator[None]:
    """A database outside the cluster, with one order, and `pg_dump` on the laptop."""
    builder = machines["builder"]
    builder.write("/root/password", "old-password", 0o644)
    builder.sh(
        "docker run --detach --name old --network host --volume /root/password:/password "
        "--env POSTGRES_USER=owner --env POSTGRES_PASSWORD_FILE=/password postgres:17"
    )
    is_ready = ("docker", "exec", "old", "pg_isready", "--host", "127.0.0.1")
    wait_until(lambda: builder.run(*is_ready, check=False).returncode == 0, TIMEOUT_S, "PostgreSQL")
    psql = ("docker", "exec", "old", "psql", "--username", "owner")
    builder.run(*psql, "--command", "CREATE DATABASE shop", "--command", "CREATE ROLE reporter")
    table = "CREATE TABLE orders AS SELECT 'teapot' AS item; GRANT SELECT ON orders TO reporter"
    builder.run(*psql, "--dbname", "shop", "--command", table)

    # The box has no pg_dump, so the stand-in's runs in a container, and its file is fetched.
    program = reader.laptop.home.parent / "bin/pg_dump"
    program.write_text(
        "#!/bin/sh\nset -e\n"
        'docker exec --workdir /tmp --env PGPASSWORD=old-password old pg_dump "$@"\n'
        "docker cp old:/tmp/shop.dump .\n"
    )
    program.chmod(0o755)
    yield
    builder.sh("docker rm --force old")
