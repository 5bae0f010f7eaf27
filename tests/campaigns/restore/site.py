"""A stack whose PostgreSQL has its data in two volumes, and what the tests do with it."""

from __future__ import annotations

import time

from nodeagent.core.quantities import exact_time
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Machine
from tests.lab.scenarios import volumes
from tests.lab.scenarios.volumes import Owner

STACK = """
version: "3.8"
services:
  db:
    image: postgres:17
    environment: {POSTGRES_USER: app, POSTGRES_PASSWORD_FILE: /run/secrets/word}
    secrets: [word]
    volumes: [database:/var/lib/postgresql/data, tables:/tables]
    healthcheck: {test: pg_isready --host 127.0.0.1, interval: 1s, start_period: 10m}
    deploy:
      endpoint_mode: dnsrr
      restart_policy: {delay: 1s}
      placement: {constraints: [CONSTRAINTS]}
volumes:
  database: {labels: {about: the tables of the shop}}
  tables:
secrets:
  word: {file: /root/word}
"""
DEPLOY = "docker stack deploy --detach --resolve-image never -c /root/stack.yaml"


def write_stack(server: Machine, constraints: str = "") -> None:
    server.write("/root/word", "hush")
    server.write("/root/stack.yaml", STACK.replace("CONSTRAINTS", constraints))


def deploy(server: Machine, constraints: str = "", stack: str = "site") -> None:
    write_stack(server, constraints)
    server.sh(f"{DEPLOY} {stack}", timeout_s=60)


def create_tables(node: Machine, service: str = "site_db") -> None:
    """The table's rows are in the second volume, and its log is in the first."""
    volumes.run_in(node, service, "chown", "postgres", "/tables")
    volumes.query(node, "CREATE TABLESPACE second LOCATION '/tables'", service)
    volumes.query(node, "CREATE TABLE words (word text) TABLESPACE second", service)


def insert(node: Machine, word: str, service: str = "site_db") -> None:
    volumes.query(node, f"INSERT INTO words VALUES ('{word}'); CHECKPOINT", service)


def rows(node: Machine, service: str = "site_db") -> str:
    return volumes.query(node, "SELECT string_agg(word, ' ') FROM words", service)


def has_no_table(node: Machine, service: str = "site_db") -> bool:
    return volumes.query(node, "SELECT to_regclass('words')", service) == ""


def back_up(owner: Owner) -> str:
    """Take a backup, and return a time for --at that has it and no later one."""
    owner.laptop.must("nodeagent backup demo --now")
    now = int(time.time())
    wait_until(lambda: time.time() >= now + 1, 5, "the next second")
    return exact_time(now)


def remove_with_volumes(server: Machine, node: Machine, stack: str = "site") -> None:
    server.sh(f"docker stack rm {stack}")

    def is_gone() -> bool | Waiting:
        node.sh("docker container prune --force; docker volume prune --all --force")
        left = node.sh(f"docker volume ls -qf name={stack}_")
        left += server.sh(f"docker network ls -qf name={stack}_")
        return not left or Waiting(left)

    wait_until(is_gone, 120, "the stack's volumes to be removed")
