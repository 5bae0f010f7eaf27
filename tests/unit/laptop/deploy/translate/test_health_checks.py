"""A check that connects to its own service gets a hosts entry, and no other service changes."""

from __future__ import annotations

import json

import pytest

from tests.unit.laptop.deploy.translate.projects import field, problems, specs


def file(name, test, keys=""):
    check = f"healthcheck: {{test: {json.dumps(test)}}}"
    return f"services: {{{name}: {{image: a, {check}, {keys}}}}}"


@pytest.mark.parametrize(
    ("test", "keys", "expected"),
    [
        ("pg_isready -h db -U app", "", "db"),
        (["CMD", "pg_isready", "--host=db"], "", "db"),
        (["CMD", "mysqladmin", "ping", "-hdb"], "", "db"),
        ("psql 'host=db user=app'", "", "db"),
        ("psql postgres://app:word@db/app", "", "db"),
        ("curl -f http://db/health || exit 1", "", "db"),
        ("wget -qO- db/health", "", "db"),
        ("nc -z db 5432", "", "db"),
        ("probe db:9092", "", "db"),
        ("echo > /dev/tcp/db/5432", "", "db"),
        ('pg_isready -h "$${HOST}"', "environment: {HOST: db}", "db"),
        ("pg_isready", "environment: {PGHOST: db}", "db"),
        ("pg_isready -h sql", "container_name: sql", "sql"),
        ("pg_isready -h a.test", "networks: {default: {aliases: [a.test]}}", "a.test"),
    ],
)
def test_a_name_that_the_check_connects_to_is_in_the_hosts_file(test, keys, expected):
    assert field(specs(file("db", test, keys)), "Hosts", "db") == [f"0.0.0.0 {expected}"]


@pytest.mark.parametrize(
    ("name", "test", "keys"),
    [
        ("postgres", "pg_isready -U postgres -d postgres", ""),
        ("postgres", "psql postgres://postgres:1234@localhost/postgres", ""),
        ("redis", "redis-cli ping", ""),
        ("mysql", "mysqladmin ping -h localhost -u mysql", ""),
        ("db", "mongosh --eval 'db.runCommand({ping: 1})'", ""),
        ("db", "pg_isready -h db2", ""),
        ("web", "curl http://localhost/web", ""),
        ("web", "curl http://web.example.com", ""),
        ("db", "pg_isready -h db", "hostname: db"),
        ("db", "pg_isready -h db", "network_mode: host"),
    ],
)
def test_any_other_service_keeps_its_spec(name, test, keys):
    assert field(specs(file(name, test, keys)), "Hosts", name) is None


@pytest.mark.parametrize("keys", ["scale: 2", "deploy: {mode: global}"])
def test_the_name_is_not_taken_from_other_replicas(keys):
    [problem] = problems(file("web", "curl http://web", keys))
    assert problem.hint == "replace web with 127.0.0.1"
    assert field(specs(file("web", "curl http://127.0.0.1", keys)), "Hosts") is None
