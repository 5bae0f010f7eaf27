"""A stack file with PostgreSQL on an owner's laptop, which the tests edit and deploy."""

from __future__ import annotations

from tests.lab.rig.lab import Machine
from tests.lab.scenarios import volumes
from tests.lab.scenarios.volumes import Owner

ANY_SERVICE = "shop_.*"  # for `volumes.writing`, whatever the database is called
STACK = """\
name: {stack}
services:
  {service}:
    image: postgres:17
    environment: [POSTGRES_USER=app, POSTGRES_PASSWORD_FILE=/run/secrets/word, RELEASE={release}]
    secrets: [word]
    volumes: [{mount}]
    healthcheck: {{test: pg_isready --host 127.0.0.1, interval: 1s, start_period: 10m}}
    deploy: {{endpoint_mode: dnsrr, restart_policy: {{delay: 1s}}}}
volumes:
  database: {{{volume}}}
secrets:
  word: {{content: hush}}
"""


def write(
    owner: Owner,
    service: str = "db",
    *,
    stack: str = "shop",
    volume: str = "",
    mount: str = "database:/var/lib/postgresql/data",
    release: int = 1,
) -> str:
    """Write the stack's file, and return the command that deploys it.

    `release` is the value of a variable, so another one restarts the database.
    """
    text = STACK.format(stack=stack, service=service, volume=volume, mount=mount, release=release)
    (owner.laptop.home / f"{stack}.yaml").write_text(text)
    return f"nodeagent deploy demo {stack}.yaml"


def node_of(owner: Owner, stack: str = "shop") -> Machine:
    """The one machine on which the stack has a running container."""
    [node] = [each for each in owner.machines.values() if each.sh(f"docker ps -qf name=^{stack}_")]
    return node


def rename_under_a_client(owner: Owner, node: Machine, new_name: str) -> None:
    """Rename the database's service, follow the refusal, and check that no row is lost."""
    old = volumes.container(node, ANY_SERVICE)
    with volumes.writing([node], ANY_SERVICE) as writes:
        [prune] = owner.refused(write(owner, new_name))
        assert volumes.container(node, ANY_SERVICE) == old
        owner.laptop.must(prune)
        assert node.sh("docker ps -qf name=shop_") == volumes.container(node, f"shop_{new_name}")
    assert writes.rows <= volumes.written_rows(node, ANY_SERVICE)
    log = node.sh(f"docker logs {volumes.container(node, ANY_SERVICE)} 2>&1")
    assert "database system was shut down at" in log, "the old server had not finished stopping"
