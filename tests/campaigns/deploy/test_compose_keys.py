"""Keys that Docker's client does not translate have their effect in a real container."""

from __future__ import annotations

import pytest

from tests.lab.clusters import cluster

DEPLOY = "nodeagent deploy demo keys/compose.yaml"
COMPOSE = f"""
x-box: &box
  image: {cluster.BOX_IMAGE}
  entrypoint: []
  command: [sleep, 1d]
  stop_signal: KILL
  deploy: {{endpoint_mode: dnsrr}}
services:
  web:
    <<: *box
    container_name: site
    cpu_shares: 512
    mem_limit: 64m
    shm_size: 8m
    tmpfs: ["/scratch:size=1m,mode=750"]
    environment: {{FORMAT: "{{{{ .Name }}}}", WORD: 'pw{{{{"x"}}}}1'}}
    volumes:
      - ./run.sh:/usr/bin/greet:ro
      - ./key.pem:/etc/key.pem
      - ./conf.d:/etc/conf.d:ro
      - ./uploads:/uploads
  agent:
    <<: *box
    network_mode: host
networks:
  default: {{driver: bridge}}
"""
FILES = {
    "compose.yaml": COMPOSE,
    "run.sh": "#!/bin/sh\necho hello\n",
    "key.pem": "-----BEGIN PRIVATE KEY-----\n",
    "conf.d/inner/a.conf": "setting\n",
    "conf.d/tls.key": "-----BEGIN PRIVATE KEY-----\ninside\n",
}


@pytest.fixture(scope="module")
def laptop(owner):
    for name, text in FILES.items():
        (owner.laptop.home / "keys" / name).parent.mkdir(parents=True, exist_ok=True)
        (owner.laptop.home / "keys" / name).write_text(text)
    (owner.laptop.home / "keys/run.sh").chmod(0o755)
    owner.laptop.must(f"{DEPLOY} --print-fixes > swarm.yaml")
    print(owner.laptop.must(f"{DEPLOY} swarm.yaml"))
    yield owner.laptop
    owner["server2"].sh("docker stack rm keys")


@pytest.mark.parametrize(
    ("service", "command", "expected"),
    [
        ("web", "greet", "hello"),
        ("web", "cat /etc/key.pem /etc/conf.d/inner/a.conf", "PRIVATE KEY-----\nsetting"),
        ("web", "cat /etc/conf.d/tls.key", "inside"),
        ("web", "env", "FORMAT={{ .Name }}"),
        ("web", "env", 'WORD=pw{{"x"}}1'),
        ("web", "grep /dev/shm /proc/mounts", "nosuid,nodev,noexec,relatime,size=8192k"),
        ("web", "stat -c %a /dev/shm /scratch", "1777\n750"),
        ("web", "ping -c 1 site", "1 packets received"),
        ("agent", "cat /proc/net/dev", "docker_gwbridge"),
    ],
)
def test_a_key_has_its_effect(laptop, service, command, expected):
    assert expected in laptop.must(f"nodeagent exec demo keys_{service} -- {command}")


def test_the_manuals_command_copies_files_into_a_directorys_volume(laptop):
    laptop.must("mkdir keys/uploads && echo upload > keys/uploads/a.txt")
    unpack = "nodeagent exec demo keys_web -- tar -C /uploads -xf -"
    laptop.must(f"tar -C keys/uploads -cf - . | {unpack}")
    assert "upload" in laptop.must("nodeagent exec demo keys_web -- cat /uploads/a.txt")


def test_the_engine_stores_the_specs_as_they_were_sent(laptop):
    assert laptop.must(f"{DEPLOY} swarm.yaml --plan").count("unchanged") == 2
