"""Our model of Compose files equals that of `docker-compose config`. A campaign has more seeds."""

from __future__ import annotations

import pytest

from tests.lab.scenarios.compose_files import (
    Example,
    differences_from_compose,
    generate,
    write_files,
)

pytestmark = pytest.mark.full  # `make test` fetches nothing from conda-forge

# The files whose names begin with a digit are merged in their order.
CASES = {
    "what Docker's client merges wrongly": {
        "1.yml": """
services:
  web:
    image: app
    ports: ["443:443/tcp", "443:443/udp"]
    healthcheck: {test: [CMD, first]}
    configs: [{source: a, target: /1}, {source: a, target: /2}]
    read_only: true
    user: me
    environment: {DEBUG: true, GONE: 1}
    deploy: {replicas: 2}
configs: {a: {content: a}}
""",
        "2.yml": """
services:
  web:
    ports: [{target: 80, published: "8080"}]
    healthcheck: {test: [CMD, second]}
    configs: [a]
    read_only: false
    user: ""
    cpus: 0.5
    environment: {GONE: !reset null}
    deploy: {replicas: 0}
""",
        "3.yml": "services: {web: {deploy: }}",
    },
    "anchors, documents and tabs": {
        "1.yml": """
x-a: &a {image: first, user: a}
x-b: &b {image: second, hostname: b}
x-c: &a {user: c}
services:
  web: {<<: [*b, *a], hostname: own}
  old: {<<: *b}
---
services:
  old: !reset
  web:
    command:\ta\tb\t# comment
""",
    },
    "includes with their own directories and variables": {
        "1.yml": """
include:
  - path: [a/compose.yml, a/more.yml]
    project_directory: b
    env_file: [b/vars]
services:
  db: {user: root}
""",
        "a/compose.yml": """
include: [../c/compose.yml]
services: {db: {image: "db:${TAG}", volumes: [./data:/data], environment: [TAG]}}
""",
        "a/more.yml": "services: {db: {env_file: vars}}\nsecrets: {key: {file: vars}}",
        "b/vars": "TAG=17\nOUTER=inner\n",
        "c/compose.yml": "services: {cache: {image: $OUTER-$TAG-$OWN, build: .}}",
        "c/.env": "OWN=c\n",
        ".env": "OUTER=outer\n",
    },
    "env files that refer to each other": {
        "1.yml": "services: {web: {image: app, env_file: [a, b], environment: {OWN: own}}}",
        "a": "A='a\\\\b'\nOWN=file\nB=$OWN\n",
        "b": "C=$A\nA=second\nD=$A\n",
    },
}


@pytest.mark.parametrize("case", CASES)
def test_written_files_give_composes_model(case, tmp_path):
    write_files(tmp_path, CASES[case])
    assert differences_from_compose(Example(sorted(tmp_path.glob("[0-9].yml")))) == []


@pytest.mark.parametrize("seed", range(15))
def test_seeded_files_give_composes_model(seed, tmp_path):
    assert differences_from_compose(generate(seed, tmp_path)) == []
