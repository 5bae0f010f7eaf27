"""What a Swarm does only with the help of `deploy` has Compose's effect on a real Engine."""

from __future__ import annotations

import json
import re

import pytest

from tests.lab.clusters import cluster
from tests.lab.scenarios import volumes

DEPLOY = "nodeagent deploy demo like/compose.yaml"
COMPOSE = f"""
x-box: &box
  image: {cluster.BOX_IMAGE}
  command: [sleep, 1d]
  stop_signal: KILL
  deploy: {{endpoint_mode: dnsrr}}
services:
  db:
    image: {volumes.POSTGRES}
    command: [postgres, -c, listen_addresses=db]
    environment: {{POSTGRES_USER: app, POSTGRES_PASSWORD_FILE: /run/secrets/word}}
    secrets: [word]
    volumes: [database:/var/lib/postgresql/data]
    healthcheck: {{test: pg_isready -h db, interval: 1s, start_period: 1m}}
    deploy: {{endpoint_mode: dnsrr}}
  client:
    <<: *box
    platform: linux/amd64
    security_opt: [seccomp=profile.json]
    volumes: [./init:/docker-entrypoint-initdb.d]
  bridged:
    <<: *box
    network_mode: bridge
  cut-off:
    <<: *box
    network_mode: none
volumes:
  database:
secrets:
  word: {{content: hush}}
"""
PROFILE = {
    "defaultAction": "SCMP_ACT_ALLOW",
    "syscalls": [{"names": ["mkdir", "mkdirat"], "action": "SCMP_ACT_ERRNO"}],
}


@pytest.fixture(scope="module")
def laptop(lab, tmp_path_factory):
    with volumes.owner(lab, tmp_path_factory.mktemp("laptop")) as owner:
        owner.rent({"server1": 11})
        owner.laptop.must("nodeagent bootstrap demo machines.txt --open")
        project = owner.laptop.home / "like"
        (project / "init").mkdir(parents=True)
        (project / "init/1.sql").write_text("SELECT 1;")
        (project / "profile.json").write_text(json.dumps(PROFILE))
        (project / "compose.yaml").write_text(COMPOSE)
        refusal = " ".join(owner.laptop.type(DEPLOY).split())
        attachment, network = re.findall("`(networks: .*?)`", refusal)
        text = COMPOSE.replace("network_mode: none", attachment) + network
        (project / "compose.yaml").write_text(text)
        owner.laptop.must(f"{DEPLOY} --print-fixes > swarm.yaml")
        print(owner.laptop.must(f"{DEPLOY} swarm.yaml"))
        yield owner.laptop


@pytest.mark.parametrize(
    ("service", "command", "expected"),
    [
        ("db", "pg_isready -h db", "accepting connections"),
        ("client", "sh -c 'nc db 5432 </dev/null && echo reached'", "reached\nexit 0"),
        ("client", "mkdir /new", "Operation not permitted"),
        ("client", "cat /docker-entrypoint-initdb.d/1.sql", "SELECT 1;"),
        ("client", "touch /docker-entrypoint-initdb.d/lost", "Read-only file system"),
        ("bridged", "ping -c 1 db", "bad address"),
        ("cut-off", "ping -c 1 db", "bad address"),
        ("cut-off", "ping -c 1 10.10.0.11", "Network is unreachable"),
    ],
)
def test_a_service_sees_what_it_would_under_compose(laptop, service, command, expected):
    assert expected in laptop.type(f"nodeagent exec demo like_{service} -- {command}")


def test_a_second_deployment_changes_nothing(laptop):
    assert laptop.must(f"{DEPLOY} swarm.yaml --plan").count("unchanged") == 4
