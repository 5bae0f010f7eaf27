"""Every key of the Compose specification has an outcome."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from nodeagent.laptop.deploy.translate.fixes import override_file
from nodeagent.laptop.deploy.translate.keys import KEYS, Outcome
from tests.unit.laptop.deploy.translate.projects import problems, project, specs, web

SPECIFICATION = Path(__file__).with_name("compose_spec_keys.txt").read_text().splitlines()[1:]


def test_no_key_of_the_specification_is_missing():
    for line in SPECIFICATION:
        pattern, _, keys = line.partition(": ")
        if pattern in KEYS:
            assert set(keys.split()) <= set(KEYS[pattern]), pattern
            continue
        parent = max((each for each in KEYS if pattern.startswith(each)), key=len)
        key = re.findall(r"\w+", pattern.removeprefix(parent))[0]
        is_passed_on = (parent, key) == ("services.*", "build")  # buildx reads its keys
        assert is_passed_on or KEYS[parent][key].outcome is not Outcome.TRANSLATED, pattern


def test_keys_that_cannot_matter_share_one_note():
    stack = specs(
        "version: '3'\n"
        + web("build: ., expose: [80], links: [db], volumes: ['/etc/a:/a:z']", "  db: {image: db}")
    )
    assert stack.notes == ["Ignoring keys that have no effect in a Swarm: expose, volumes.selinux."]


@pytest.mark.parametrize(
    "keys",
    [
        *("cgroup_parent: a", "cgroupns_mode: host", "devices: [/dev/dri]", "domainname: a.b"),
        *("external_links: ['a:b']", "ipc: host", "mac_address: a", "pid: host"),
        *("privileged: true", "userns_mode: host", "runtime: runsc", "gpus: all", "cgroup: host"),
        *("network_mode: none", "network_mode: 'container:vpn'", "network_mode: 'service:db'"),
        *("network_mode: host, networks: [default]", "network_mode: other"),
        *("network_mode: bridge, links: [db]", "volumes_from: [db]", "use_api_socket: true"),
        *("security_opt: ['seccomp:./missing.json']", "security_opt: [seccomp=compose.yaml]"),
        *("security_opt: [apparmor=own]", "security_opt: [systempaths=unconfined]"),
        *("networks: {default: {ipv4_address: 10.0.0.5}}", "tmpfs: ['/run:uid=1']", "tmpfs: run"),
        *("restart: sometimes", "dns: example.com", "depends_on: [nothing]", "entrypoint: []"),
        *("volumes: [{type: bind, source: /a, target: /a, bind: {odd: 1}}]", "shm_size: much"),
        "volumes: [{type: bind, source: /a, target: /a, bind: {recursive: readonly}}]",
        *("healthcheck: {test: [curl]}", "ports: [{target: 1, mode: hots}]", "pull_policy: nevr"),
        *("platform: wasi/wasm", "post_start: [{command: a}]", "tmpfs: /a, volumes: [/a]"),
        "deploy: {resources: {reservations: {devices: [{capabilities: [gpu]}]}}}",
    ],
)
def test_what_would_not_take_effect_is_refused_and_the_override_leaves_it(keys):
    text = web(keys, "  db: {image: db}")
    [problem] = problems(text)
    assert (problem.file, problem.line) == ("compose.yaml", 4)
    assert problem.hint
    override = override_file(project(text))
    assert "for you to decide:\n# - compose.yaml:4: service web" in override
    assert problems(text, override) == (problem,)


@pytest.mark.parametrize("driver", ["", "driver: bridge,"])
@pytest.mark.parametrize(
    "option", ["enable_icc: 'false'", "enable_ip_masquerade: 0", "host_binding_ipv4: 127.0.0.1"]
)
def test_a_bridges_isolation_is_not_dropped(driver, option):
    options = f"driver_opts: {{com.docker.network.bridge.{option}}}"
    [problem] = problems(web("", f"networks: {{default: {{{driver} {options}}}}}"))
    assert "an overlay network cannot apply" in problem.message


def test_a_value_that_a_swarm_has_anyway_is_not_reported():
    keys = "privileged: false, ipc: shareable, runtime: runc, external_links: [a], platform: linux"
    options = "driver_opts: {com.docker.network.bridge.enable_icc: 'true'}"
    network = f"networks: {{default: {{enable_ipv4: true, enable_ipv6: false, {options}}}}}"
    assert not specs(web(f"{keys}, tmpfs: '/a:noatime,uid=0'", network)).notes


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
