"""Every key of the Compose specification has an outcome."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from nodeagent.laptop.deploy.translate.keys import KEYS, Outcome
from tests.unit.laptop.deploy.translate.projects import problems, specs, web

SPECIFICATION = Path(__file__).with_name("compose_spec_keys.txt").read_text().splitlines()[1:]


def test_no_key_of_the_specification_is_missing():
    for line in SPECIFICATION:
        pattern, _, keys = line.partition(": ")
        if pattern in KEYS:
            assert set(keys.split()) <= set(KEYS[pattern]), pattern
            continue
        parent = max((each for each in KEYS if pattern.startswith(each)), key=len)
        key = re.findall(r"\w+", pattern.removeprefix(parent))[0]
        assert KEYS[parent][key].outcome is not Outcome.TRANSLATED, pattern


def test_keys_that_cannot_matter_share_one_note():
    stack = specs(
        "version: '3'\n"
        + web("build: ., expose: [80], links: [db], volumes: ['/etc/a:/a:z']", "  db: {image: db}")
    )
    assert stack.notes == [
        "Ignoring keys that have no effect in a Swarm: build, expose, volumes.selinux."
    ]
    assert not stack.warnings


@pytest.mark.parametrize(
    "keys",
    [
        *("cgroup_parent: a", "cgroupns_mode: host", "devices: [/dev/dri]", "domainname: a.b"),
        *("external_links: [a]", "ipc: host", "mac_address: a", "pid: host", "privileged: true"),
        *("userns_mode: host", "network_mode: none", "network_mode: 'container:vpn'"),
        *("network_mode: host, networks: [default]", "security_opt: ['seccomp:./profile.json']"),
        *("networks: {default: {ipv4_address: 10.0.0.5}}", "tmpfs: ['/run:uid=1']", "tmpfs: run"),
        *("restart: sometimes", "dns: example.com", "depends_on: [nothing]", "entrypoint: []"),
        *("volumes: [{type: bind, source: /a, target: /a, bind: {odd: 1}}]", "shm_size: much"),
        *("healthcheck: {test: [curl]}", "ports: [{target: 1, mode: hots}]"),
    ],
)
def test_what_dockers_client_ignored_gets_a_warning_with_its_line(keys):
    assert [(each.file, each.line) for each in specs(web(keys)).warnings] == [("compose.yaml", 4)]


def test_a_value_that_a_swarm_has_anyway_is_not_reported():
    keys = "privileged: false, ipc: private, runtime: runc, network_mode: bridge"
    stack = specs(web(keys, "networks: {default: {enable_ipv4: true, enable_ipv6: false}}"))
    assert not stack.warnings
    assert not stack.notes


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (web("enviroment: [A]"), "4: service web: enviroment is not a known key (did you mean env"),
        (web("deploy: {replica: 2}"), "4: service web: deploy.replica is not a known key (did you"),
        (web("replicas: 2"), "4: service web: replicas is not a known key (write it under deploy"),
        (web("deploy: {ports: [80]}"), "4: service web: deploy.ports is not a known key (it is a"),
        (web("", "volume: {}"), "5: volume is not a known key (did you mean volumes?)"),
        (
            web("", "volumes: {a: {drivr: b}}"),
            "5: volume a: drivr is not a known key (did you mean",
        ),
    ],
)
def test_an_unknown_key_gets_the_nearest_known_one(text, expected):
    [problem] = problems(text)
    assert str(problem).startswith(f"compose.yaml:{expected}")
