"""What the real Docker client reads in the copies of stack files that `deploy` writes."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest
import yaml

from nodeagent.core.errors import SpecError
from nodeagent.laptop.deploy import versions
from nodeagent.laptop.deploy.volume_plan import Additions
from nodeagent.machine.docker.cli import DockerCli
from tests.lab.standins import docker_client

WEB = "services:\n  web:\n    image: web:1\n"
ORDINARY = """
x-common: &common
  image: web:1
  deploy: {replicas: 2}
services:
  web:
    <<: *common
    command: [sh, -c, 'echo $$HOME é']
    ports: [22:22, 443:443, 443:443/udp]
    environment: {A: 22:22, B: 0440, C: 1e3, D: !!str 010, E: "1.10", F: ~, G: 2027-01-03}
    secrets: [{source: word, mode: 0440}]
  other:
    <<: *common
    image: other:1
    healthcheck:
      test: |
        one
          two
secrets:
  word: {external: true}
"""


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    if os.geteuid():
        pytest.skip("the lab's Docker client needs root")
    docker_client.install(tmp_path)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    (tmp_path / "My Shop").mkdir()
    monkeypatch.chdir(tmp_path / "My Shop")


def read(*texts, **environment):
    paths = [Path(f"{name}.yaml") for name in ("stack", "more")[: len(texts)]]
    for path, text in zip(paths, texts, strict=True):
        path.write_bytes(text if isinstance(text, bytes) else text.encode())
    return docker_client.read(paths, environment)


def refusals(*texts):
    with pytest.raises(SpecError) as raised:
        read(*texts)
    return str(raised.value).splitlines()


def test_an_ordinary_file_is_read_as_docker_reads_it():
    stack = read(ORDINARY)
    own = subprocess.check_output(["docker", "stack", "config", "-c", "stack.yaml"], text=True)
    assert stack.merged["services"] == yaml.safe_load(own)["services"]
    assert stack.name == "myshop"


@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_variables_are_those_of_compose_however_the_files_are_saved(encoding, line_end):
    def saved(text):
        return text.replace("\n", line_end).encode(encoding)

    Path(".env").write_bytes(saved("TAG=1\nN=3 # tasks\nPW='a $b'\nDOCKER_HOST=tcp://x\nOWN=é\n"))
    Path("web.env").write_bytes(saved('QUOTED="a b"\nBOTH=file\nURL=db:${TAG}\n'))
    text = """name: shop-$TAG
services:
  web:
    image: web:${TAG}
    env_file: [web.env, {path: absent.env, required: false}]
    environment: [BOTH=own, "PW=${PW}", OWN, "NESTED=${NO:-${N}}"]
    depends_on: {db: {condition: service_healthy}}
    build: {args: {A: $UNSET}}
    deploy:
      replicas: $N
"""
    stack = read(saved(text), TAG="2")
    web = stack.merged["services"]["web"]
    assert (stack.name, web["image"], web["deploy"]["replicas"]) == ("shop-2", "web:2", 3)
    assert web["environment"] == (
        {"QUOTED": "a b", "BOTH": "own", "URL": "db:2", "PW": "a $b", "OWN": "é", "NESTED": "3"}
    )
    assert stack.files.dropped == {"build", "depends_on"}


def test_all_problems_are_reported_at_once_and_their_advice_works():
    Path("site.conf").write_text("x")
    faulty = """services:
  web:
    image: web:1
    environment: [PW=$PW]
    volumes:
      - ./site.conf:/etc/site.conf
      - ./site:/site
    ports:
      - 127.0.0.1:5432:5432
  app:
    build: .
  db:
    image: db:1
    volumes: [data:/data]
    deploy: {replicas: 2}
"""
    lines = refusals(faulty)
    assert [line.split(": ")[:2] for line in lines] == [
        *(["stack.yaml:4", "service web"], ["stack.yaml:6", "service web"]),
        *(["stack.yaml:7", "service web"], ["stack.yaml:9", "service web"]),
        *(["stack.yaml:10", "service app"], ["stack.yaml:12", "service db"]),
        ["stack.yaml:12", "service db"],
    ]
    pieces = [line.split("`")[1::2] for line in lines]
    Path(".env").write_text(lines[0].partition(".env: ")[2].rstrip(")"))
    for old, new in {
        "    volumes:\n      - ./site.conf:/etc/site.conf": f"    {pieces[1][0]}\n    volumes:",
        "- ./site:/site": pieces[2][0],
        "- 127.0.0.1:5432:5432": pieces[3][0],
        "build: .": pieces[4][0].replace("REGISTRY", "example.com"),
        "replicas: 2": pieces[6][0],
    }.items():
        faulty = faulty.replace(old, new)
    assert len(read(f"{faulty}{pieces[1][1]}\n{pieces[2][1]}\n", pieces[5][0]).services) == 3


def test_a_later_file_replaces_a_mount_and_is_named_in_dockers_refusal():
    first = f"{WEB}    volumes: [./src:/app]\n"
    assert read(first, "services: {web: {volumes: [app:/app]}}\nvolumes: {app: {}}").services
    [line] = refusals(WEB, "services: {web: {colour: red}}")
    assert line.startswith("more.yaml: Docker's client refuses it: ")
    assert "colour" in line


def test_a_pin_and_a_version_change_nothing_else():
    """An override file would lose one of the ports, since Docker merges them by their number."""

    def deployed(word, key="key"):
        text = f"{WEB}    ports: [443:443, 443:443/udp]\n    secrets: [word]\n"
        stack = read(text + "secrets: {word: {environment: WORD}}", WORD=word)
        stack.add_to_spec(stack.services["web"], Additions(["node.labels.a==true"], False, ()))
        versions.name_versions(stack, versions.StoredFiles(key, {}, {}))
        merged = yaml.safe_load(DockerCli().stack_config(stack.files.copies()))
        web = merged["services"]["web"]
        assert web.pop("deploy") == {"placement": {"constraints": ["node.labels.a==true"]}}
        assert web == stack.merged["services"]["web"]
        assert stack.files.copies().other_files == {
            Path(merged["secrets"]["word"]["file"]).name: word.encode()
        }
        return merged["secrets"]["word"]["name"]

    assert deployed("1") == deployed("1")
    assert len({deployed("1"), deployed("2"), deployed("1", "another cluster's key")}) == 3


@pytest.mark.parametrize("labels", ["[a=1]", "{a: 1}"])
@pytest.mark.parametrize("override", [None, "", "    deploy:\n"])
def test_what_is_added_to_one_service_does_not_reach_another_through_an_anchor(labels, override):
    text = ORDINARY.replace(
        "{replicas: 2}", f"{{labels: {labels}, placement: {{constraints: [b]}}}}"
    )
    stack = read(text, *([] if override is None else [WEB + override]))
    stack.add_to_spec(stack.services["web"], Additions(["pin"], True, ["web", "cron"]))
    services = yaml.safe_load(DockerCli().stack_config(stack.files.copies()))["services"]
    assert services["other"] == stack.merged["services"]["other"]
    assert services["web"]["deploy"] == {
        "labels": {"a": "1", "nodeagent.writes-with": "web,cron"},
        "placement": {"constraints": ["b", "pin"], "max_replicas_per_node": 1},
    }
