"""Cluster files as people write them give their result, or every cause at once with its line."""

from __future__ import annotations

import json
from typing import Any

import pytest

from nodeagent.commands import file_arguments
from nodeagent.core.errors import SpecError
from nodeagent.spec import spec
from nodeagent.spec.keys import Cluster, Log
from nodeagent.spec.spec import Spec

HEAD = "cluster: demo\nservers: 3\naddress: 10.10.0.0/16\njoin: [10.10.0.11]\n"
OPTIONS = f"{HEAD}engine:\n  options:"
DAEMON_JSON = {
    "userland-proxy": False,
    "log-driver": "json-file",
    "log-opts": {"max-size": "10m", "max-file": "3"},
    "storage-driver": "overlay2",
    "data-root": "/data/docker",
}
HARMFUL = f"""{OPTIONS}
    iptables: false
    bridge: none
    graph: /data
    bip: 172.17.0.0
    registry-mirrors: [mirror.internal]
"""


def read(text: str) -> Cluster:
    return file_arguments.parse(text, "c.yaml", Cluster)


def first_words(messages: list[str]) -> list[str]:
    """The place, the path and the first word of each message."""
    return [" ".join(message.split()[:3]) for message in messages]


def problems(text: str) -> list[str]:
    with pytest.raises(SpecError) as caught:
        read(text)
    return str(caught.value).splitlines()


@pytest.mark.parametrize(
    ("pasted", "options"),
    [
        pytest.param(json.dumps(DAEMON_JSON, indent=2), DAEMON_JSON, id="at-the-margin"),
        pytest.param(json.dumps(DAEMON_JSON, indent="\t"), DAEMON_JSON, id="with-tabs"),
        pytest.param(json.dumps(DAEMON_JSON, separators=(",", ":")), DAEMON_JSON, id="compact"),
        pytest.param(
            "\n    userland-proxy: false\n    log-driver: json-file\n"
            '    log-opts: {max-size: 10m, max-file: "3"}\n    storage-driver: overlay2\n',
            {key: value for key, value in DAEMON_JSON.items() if key != "data-root"},
            id="as-yaml",
        ),
        pytest.param("{log-driver: journald}", {"log-driver": "journald"}, id="journald"),
        pytest.param(
            "{log-opts: {max-size: 1m, max-file: 3, compress: true}}",
            {"log-opts": {"max-size": "1m", "max-file": "3", "compress": "true"}},
            id="log-opts-without-quotes",
        ),
        pytest.param(
            "{live-restore: false, hosts: ['unix:///var/run/docker.sock'], data-root: ''}",
            {},
            id="the-engines-defaults",
        ),
    ],
)
def test_a_daemon_json_is_taken_as_it_is(
    pasted: str, options: Any, caplog: pytest.LogCaptureFixture
) -> None:
    assert read(f"{OPTIONS} {pasted}").engine.options == options
    assert caplog.messages == []


def test_all_mistakes_in_a_daemon_json_are_reported_at_once_with_their_lines() -> None:
    options = {
        "hosts": "tcp://0.0.0.0:2375",
        "bip": "172.17.0.1",
        "live-restore": True,
        "debug": True,
        "log-driver": "jsonfile",
        "data-root": "docker",
        "storage-driver": "overlay22",
        "mtu": "large",
    }
    text = f"{OPTIONS} {json.dumps(options, indent=2)}\n  log: {{}}\n"
    assert first_words(problems(text)) == [
        "c.yaml:7: engine.options: hosts",
        "c.yaml:8: engine.options: bip",
        "c.yaml:9: engine.options: live-restore",
        "c.yaml:11: engine.options: log-driver",  # it contradicts engine.log
        "c.yaml:11: engine.options: log-driver",  # it is misspelt
        "c.yaml:12: engine.options: data-root",
        "c.yaml:13: engine.options: storage-driver",
        "c.yaml:14: engine.options: mtu",
    ]


@pytest.mark.parametrize(
    ("pasted", "cause"),
    [
        ('\n{\n  "debug": true\n}\n', "c.yaml:7: is not YAML: this `{` is not indented"),
        (" {log-opts: {max-size: [1]}}", "log-opts max-size is [1], and has to be a string"),
        (" {log-opts: {max-sise: 1m}}", "log-opts max-sise is unknown"),
        (' {"log-level\\e": debug}', "no Engine has log-level\\x1b"),
        (" {default-address-pools: [{base: 10.0.0.0/8}]}", "which is not a network"),
        (" {}\n```\n", "remove the lines with ```"),
        (" [debug]", "allowed: a mapping of daemon.json's keys"),
    ],
)
def test_a_mistake_in_a_daemon_json_has_its_cause(pasted: str, cause: str) -> None:
    [problem] = problems(OPTIONS + pasted)
    assert cause in problem


def test_what_breaks_an_engine_is_said_to_a_person_and_still_read_by_a_node(
    caplog: pytest.LogCaptureFixture,
) -> None:
    assert first_words(problems(HARMFUL)) == [
        "c.yaml:10: engine.options: bip",
        "c.yaml:11: engine.options: registry-mirrors",
    ]
    assert first_words(caplog.messages) == [
        "c.yaml:7: engine.options: iptables",
        "c.yaml:8: engine.options: bridge",
        "c.yaml:9: engine.options: graph",
    ]
    node = spec.parse(f"{HARMFUL}role: server\n", "node.yaml", Spec)
    with pytest.raises(SpecError, match=r"node\.yaml: engine\.options: bip"):
        file_arguments.check_strictly(node, "node.yaml")


@pytest.mark.parametrize(
    ("text", "warnings"),
    [
        (HEAD.replace("10.10.0.0/16", "10.10.0.11"), ["c.yaml:3: address: only"]),
        (HEAD.replace("10.10.0.0/16", "10.10.0.11").replace("servers: 3", "servers: 1"), []),
        (f"{OPTIONS} {{dns: [1.1.1.1]}}", ["c.yaml:6: engine.options: dns"]),
        (f"{OPTIONS} {{dns: [169.254.53.53, 1.1.1.1]}}", []),
        (
            f"{OPTIONS} {{firewall-backend: nftables}}",
            ["c.yaml:6: engine.options: firewall-backend"],
        ),
        (f"{OPTIONS} {{log-driver: json-file}}", ["c.yaml:6: engine.options: log-driver"]),
    ],
    ids=[
        "one-address-for-all",
        "one-server",
        "own-dns",
        "our-dns-first",
        "nftables",
        "no-rotation",
    ],
)
def test_what_seldom_works_is_a_warning(
    text: str, warnings: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    read(text)
    assert first_words(caplog.messages) == warnings


@pytest.mark.parametrize(
    ("written", "size"),
    [("10M", "10m"), ("10MB", "10m"), ("2G", "2g"), ("1GiB", "1g"), ("512 kb", "512k")],
)
def test_sizes_are_written_for_nodes_in_one_form(written: str, size: str) -> None:
    text = f"{HEAD}engine:\n  log: {{max_size: {written}}}\nbackups: {{size: {written}}}\n"
    cluster = read(text)
    assert (cluster.engine.log, cluster.backups.size) == (Log(max_size=size), size)


def test_a_manager_is_a_server_and_a_node_has_its_own_address(
    caplog: pytest.LogCaptureFixture,
) -> None:
    text = HEAD.replace("10.10.0.0/16", "10.10.0.11") + "role: manager\n"
    assert spec.dump(file_arguments.parse(text, "node.yaml", Spec))["role"] == "server"
    assert caplog.messages == []
