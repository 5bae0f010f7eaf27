"""The spec: what is wrong is named in one exact message, and the published schema agrees."""

from __future__ import annotations

import functools
import json
import random
from pathlib import Path
from typing import Any

import jsonschema
import pytest
import yaml

from nodeagent.core.errors import Exit, SpecError
from nodeagent.spec import json_schema, spec
from nodeagent.spec.keys import Agent, Cluster, Consul, Engine, Log, Swarm
from nodeagent.spec.spec import Spec

PROJECT = Path(__file__).parents[3]
GOOD = """\
cluster: demo
role: server
servers: 3
address: 10.10.0.0/16
join: [10.10.0.11, 10.10.0.12]
security: off
"""
AN_ADDRESS = (
    "an IPv4 address, a network such as 10.10.0.0/16, an interface name, "
    "auto:public or metadata:private"
)
A_JOIN = "a list of addresses, DNS names, or Consul cloud auto-join strings (provider=…)"
AN_ENTRY = "an IPv4 address, a DNS name or provider=…"
KEYS = (
    "cluster, servers, address, join, domain, datacenter, security, consul, swarm, engine, "
    "kernel, services, dns, ports, network, machine, labels, worker_labels, balance, disk, "
    "diagnose, reaper, updates, backups, restore, rehearsal, rehearsal_isolation, agent, role"
)


def problems(text: str) -> list[str]:
    with pytest.raises(SpecError) as caught:
        spec.parse(text, "node.yaml", Spec)
    return str(caught.value).split("\n")


def changed(line: str) -> str:
    """The good spec with one line in place of the line of the same key."""
    key = line.partition(":")[0]
    return "".join(
        f"{line}\n" if old.startswith(f"{key}:") else f"{old}\n" for old in GOOD.splitlines()
    )


@pytest.mark.parametrize(
    ("text", "message"),
    [
        pytest.param(
            "", "node.yaml: is empty; a mapping of keys to values is needed", id="empty-file"
        ),
        pytest.param(
            "# nothing yet\n",
            "node.yaml: is empty; a mapping of keys to values is needed",
            id="only-a-comment",
        ),
        pytest.param(
            "- server\n",
            "node.yaml: holds a list: ['server']; a mapping of keys to values is needed",
            id="a-list-at-the-top",
        ),
        pytest.param(
            "cluster: a: b\n",
            "node.yaml:1: is not YAML: mapping values are not allowed here",
            id="two-colons",
        ),
        pytest.param(
            "backups:\n  every: 1h\n   size: 2g\n",
            "node.yaml:3: is not YAML: `size:` is indented by 3, and `every:` in line 2 by 2 "
            "(indent the keys of one section by the same number of spaces)",
            id="indented-too-far",
        ),
        pytest.param(
            "backups:\n    every: 1h\n\n  size: 2g\n",
            "node.yaml:4: is not YAML: `size:` is indented by 2, and `every:` in line 2 by 4 "
            "(indent the keys of one section by the same number of spaces)",
            id="indented-too-little",
        ),
        pytest.param(
            "consul:\n\truntime: binary\n",
            "node.yaml:2: is not YAML: while scanning for the next token, found character '\\t' "
            "that cannot start any token (indent with spaces, not tabs)",
            id="indented-with-a-tab",
        ),
        pytest.param(
            "cluster: de\0mo\n",
            "node.yaml:1: is not YAML: '\\x00' is a character it does not allow",
            id="a-nul-byte",
        ),
        pytest.param(
            GOOD + "---\n" + GOOD,
            "node.yaml:7: is not YAML: expected a single document in the stream, "
            "but found another document",
            id="two-documents",
        ),
        pytest.param(
            GOOD + "consul: &c [*c]\n",
            "node.yaml:7: the anchor c is not allowed in a spec",
            id="an-alias-to-itself",
        ),
        pytest.param(
            GOOD + "datacenter: !!python/object:os.system nyc3\n",
            "node.yaml:7: the tag tag:yaml.org,2002:python/object:os.system "
            "is not allowed in a spec",
            id="a-python-object",
        ),
        pytest.param(
            "[" * 10_000,
            "node.yaml: has more than 50 levels of nesting (check that this is the right file)",
            id="ten-thousand-brackets",
        ),
        pytest.param(
            GOOD + "? [1, 2]\n: 3\n",
            f"node.yaml:7: a list: [1, 2]: unknown key (known: {KEYS})",
            id="a-list-as-a-key",
        ),
        pytest.param(
            GOOD + "<<: {domain: consul}\n",
            f"node.yaml:7: '<<': unknown key (known: {KEYS})",
            id="a-merge-key",
        ),
        pytest.param(
            GOOD + "consl: {}\n",
            "node.yaml:7: consl: unknown key (did you mean consul?)",
            id="a-typing-mistake",
        ),
        pytest.param(
            GOOD + "consul:\n  runtim: binary\n",
            "node.yaml:8: consul.runtim: unknown key (did you mean runtime?)",
            id="a-typing-mistake-inside",
        ),
        pytest.param(
            GOOD + "role: worker\n",
            "node.yaml:7: role: given twice (first on line 2; keep one)",
            id="two-roles",
        ),
        pytest.param(
            changed("role: [server, worker]"),
            "node.yaml:2: role: found a list: ['server', 'worker']; allowed: server or worker",
            id="two-roles-in-a-list",
        ),
        pytest.param(
            changed("role: sever"),
            "node.yaml:2: role: found 'sever'; allowed: server or worker (did you mean server?)",
            id="nearly-a-role",
        ),
        pytest.param(
            GOOD.replace("role: server\n", ""),
            "node.yaml: role: is missing; allowed: server or worker "
            "(this node's role; `manager` is accepted for `server`. A cluster file has no role)",
            id="no-role",
        ),
        pytest.param(
            changed("security: on"),
            "node.yaml:6: security: found true; allowed: off (to enable it, remove the key)",
            id="security-on",
        ),
        pytest.param(
            changed("servers: 0"),
            "node.yaml:3: servers: found 0; allowed: a whole number from 1 to 9",
            id="no-servers",
        ),
        pytest.param(
            changed("servers: true"),
            "node.yaml:3: servers: found true; allowed: a whole number from 1 to 9",
            id="yes-servers",
        ),
        pytest.param(
            changed('servers: "99"'),
            "node.yaml:3: servers: found '99'; allowed: a whole number from 1 to 9",
            id="a-quoted-number-that-is-too-large",
        ),
        pytest.param(
            changed("servers: " + "9" * 5000),
            f"node.yaml:3: servers: found '{'9' * 56}...; allowed: a whole number from 1 to 9",
            id="a-number-too-long-for-python",
        ),
        pytest.param(
            changed("cluster: 7"),
            "node.yaml:1: cluster: found 7; allowed: up to 40 lower-case letters, digits and "
            "inner dashes (put it in quotes)",
            id="a-number-for-a-name",
        ),
        pytest.param(
            changed('cluster: "a\\nb"'),
            "node.yaml:1: cluster: found 'a\\nb'; allowed: up to 40 lower-case letters, digits "
            "and inner dashes",
            id="a-name-of-two-lines",
        ),
        pytest.param(
            changed("address: 1.2.3.4.5"),
            f"node.yaml:4: address: found '1.2.3.4.5'; allowed: {AN_ADDRESS} "
            "(no such IPv4 address or network exists)",
            id="five-numbers-for-an-address",
        ),
        pytest.param(
            changed("address: 10.10.0.0/33"),
            f"node.yaml:4: address: found '10.10.0.0/33'; allowed: {AN_ADDRESS} "
            "(no such IPv4 address or network exists)",
            id="a-prefix-of-33",
        ),
        pytest.param(
            changed("address: 127.0.0.1"),
            f"node.yaml:4: address: found '127.0.0.1'; allowed: {AN_ADDRESS} "
            "(other machines cannot reach that)",
            id="loopback",
        ),
        pytest.param(
            changed("address: 0.0.0.0/0"),
            f"node.yaml:4: address: found '0.0.0.0/0'; allowed: {AN_ADDRESS} "
            "(other machines cannot reach that)",
            id="every-address-there-is",
        ),
        pytest.param(
            changed("address: 'fd00::1'"),
            f"node.yaml:4: address: found 'fd00::1'; allowed: {AN_ADDRESS}",
            id="an-ipv6-address",
        ),
        pytest.param(
            GOOD + "updates: {packages: engine}\n",
            "node.yaml:7: updates: needs updates.window (give the hours in which nodes may be "
            "updated, such as 02:00-05:00, or never)",
            id="updates-at-no-time",
        ),
        pytest.param(
            GOOD + "updates: {window: 2-5}\n",
            "node.yaml:7: updates.window: found '2-5'; allowed: hours of the day in UTC, such as "
            "02:00-05:00, or Sat,Sun 02:00-05:00; or never",
            id="hours-without-minutes",
        ),
        pytest.param(
            GOOD + "updates: {window: never, packages: [docker]}\n",
            "node.yaml:7: updates.packages: found a list: ['docker']; allowed: a list of security, "
            "engine, consul or nodeagent ('docker' is not security, engine, consul or nodeagent)",
            id="an-unknown-kind-of-update",
        ),
        pytest.param(
            changed("join: a.example.com, 10.10.0.12"),
            f"node.yaml:5: join: found 'a.example.com, 10.10.0.12'; allowed: {A_JOIN} "
            "(write [a.example.com, 10.10.0.12])",
            id="join-is-no-list",
        ),
        pytest.param(
            changed("join: [fd00::1]"),
            f"node.yaml:5: join: found a list: ['fd00::1']; allowed: {A_JOIN} "
            f"('fd00::1' is not {AN_ENTRY})",
            id="an-ipv6-address-to-join",
        ),
        pytest.param(
            changed("join: [10.10.0.300]"),
            f"node.yaml:5: join: found a list: ['10.10.0.300']; allowed: {A_JOIN} "
            f"('10.10.0.300' is not {AN_ENTRY})",
            id="an-address-with-300-in-it",
        ),
        pytest.param(
            changed("join: []").replace("role: server", "role: worker"),
            "node.yaml:5: join: found nothing; the servers cannot be found "
            "(list their addresses or a DNS name)",
            id="nobody-to-join",
        ),
        pytest.param(
            GOOD + f"consul: {{archive: /srv/x, sha256: {'a' * 63}g}}\n",
            f"node.yaml:7: consul.sha256: found '{'a' * 56}...; allowed: 64 hexadecimal digits, as "
            "sha256sum prints them (character 64 is 'g')",
            id="a-digest-with-a-wrong-letter",
        ),
        pytest.param(
            GOOD + f"consul: {{archive: /srv/x, sha256: {'a' * 63}}}\n",
            f"node.yaml:7: consul.sha256: found '{'a' * 56}...; allowed: 64 hexadecimal digits, as "
            "sha256sum prints them (these are 63)",
            id="a-digest-that-was-cut",
        ),
        pytest.param(
            changed("servers:\u00a03"),
            "node.yaml:3: is not YAML: U+00A0 no-break space is not a space: type a plain one",
            id="a-no-break-space-behind-a-colon",
        ),
        pytest.param(
            changed("servers: 3\u00a0"),
            "node.yaml:3: servers: found '3\\xa0'; allowed: a whole number from 1 to 9 "
            "(U+00A0 no-break space is not a space: type a plain one)",
            id="a-no-break-space-behind-a-number",
        ),
        pytest.param(
            GOOD.replace("cluster:", "cluster\uff1a"),
            "node.yaml:1: is not YAML: U+FF1A fullwidth colon is not `:`: type a plain one",
            id="a-full-width-colon-on-the-first-line",
        ),
        pytest.param(
            GOOD.replace("security:", "security\uff1a"),
            "node.yaml:6: is not YAML: U+FF1A fullwidth colon is not `:`: type a plain one",
            id="a-full-width-colon-on-the-last-line",
        ),
        pytest.param(
            changed("servers:3  # or five"),
            "node.yaml:3: is not YAML: a space is missing after `servers:`",
            id="no-space-behind-a-colon",
        ),
        pytest.param(
            "cluster:demo\n",
            "node.yaml: holds 'cluster:demo'; a mapping of keys to values is needed "
            "(a space is missing after `cluster:`)",
            id="no-space-behind-the-only-colon",
        ),
        pytest.param(
            GOOD + "consul:\n  runtime:binary\n",
            "node.yaml:7: consul: found 'runtime:binary'; allowed: a mapping of keys to values "
            "(a space is missing after `runtime:`)",
            id="no-space-behind-a-colon-in-a-section",
        ),
        pytest.param(
            GOOD + "consul: {runtime:binary}\n",
            "node.yaml:7: consul.'runtime:binary': unknown key "
            "(a space is missing after `runtime:`)",
            id="no-space-behind-a-colon-in-braces",
        ),
        pytest.param(
            changed("cluster: \u201cdemo\u201d"),
            "node.yaml:1: cluster: found '\u201cdemo\u201d'; allowed: up to 40 lower-case letters, "
            "digits and inner dashes "
            '(U+201C left double quotation mark is not `"`: type a plain one)',
            id="a-word-processors-quotes",
        ),
        pytest.param(
            GOOD + "consul: binary\n",
            "node.yaml:7: consul: found 'binary'; allowed: a mapping of keys to values",
            id="a-word-for-a-section",
        ),
        pytest.param(
            GOOD + "swarm: {archive: /srv/swarm.tar}\n",
            "node.yaml:7: swarm.archive: needs swarm.sha256 as well (sha256sum /srv/swarm.tar)",
            id="swarms-archive-without-its-digest",
        ),
        pytest.param(
            GOOD + f"swarm: {{sha256: {'a' * 64}}}\n",
            "node.yaml:7: swarm.sha256: needs swarm.archive as well (name the file it belongs to)",
            id="swarms-digest-without-its-archive",
        ),
        pytest.param(
            GOOD + "swarm: {mode: classical}\n",
            "node.yaml:7: swarm.mode: found 'classical'; allowed: auto, classic or native "
            "(did you mean classic?)",
            id="swarm-mode",
        ),
        pytest.param(
            GOOD + "swarm: {mode: classic}\n",
            "node.yaml:7: swarm.mode: is classic, which needs security (the Engine's port opens "
            "with mutual TLS or not at all: leave `security` out)",
            id="classic-without-security",
        ),
        pytest.param(
            GOOD + "consul: {archive: /srv/consul.tar}\n",
            "node.yaml:7: consul.archive: needs consul.sha256 as well (sha256sum /srv/consul.tar)",
            id="an-archive-without-its-digest",
        ),
        pytest.param(
            GOOD + f"agent: {{url: 'https://example.com/x', package: x, sha256: {'a' * 64}}}\n",
            "node.yaml:7: agent: both url and package are given (keep one)",
            id="two-sources-of-the-agent",
        ),
        pytest.param(
            GOOD + "reaper: {after: 24}\n",
            "node.yaml:7: reaper.after: found 24; allowed: a duration such as 24h, 15m or 90s; or "
            "never",
            id="a-grace-period-without-its-unit",
        ),
        pytest.param(
            GOOD + "reaper: {evidence: gone}\n",
            "node.yaml:7: reaper.evidence: found 'gone'; allowed: an absolute path",
            id="a-program-anywhere",
        ),
        pytest.param(
            GOOD + "reaper: {afer: 1h}\n",
            "node.yaml:7: reaper.afer: unknown key (did you mean after?)",
            id="a-typo-in-the-reaper",
        ),
    ],
)
def test_each_mistake_has_its_message(text: str, message: str) -> None:
    assert problems(text) == [message]


def test_every_line_without_its_space_is_reported_at_once() -> None:
    assert problems("cluster:demo\n\n# three\nservers:3\naddress: eth1\n") == [
        "node.yaml:1: is not YAML: a space is missing after `cluster:`",
        "node.yaml:4: is not YAML: a space is missing after `servers:`",
    ]


def test_a_no_break_space_in_a_label_or_a_comment_is_no_mistake() -> None:
    text = GOOD.replace("server\n", "server # the\u00a0first\n")
    node = spec.parse(text + 'engine: {options: {labels: ["a=b\u00a0c"]}}\n', "", Spec)
    assert node.engine.options == {"labels": ["a=b\u00a0c"]}


@pytest.mark.parametrize(
    ("lines", "join"),
    [
        pytest.param("join: 10.10.0.11", ("10.10.0.11",), id="an-address"),
        pytest.param("join: provider=aws tag=x", ("provider=aws tag=x",), id="an-auto-join-string"),
    ],
)
def test_a_single_server_to_join_needs_no_brackets(lines: str, join: tuple[str, ...]) -> None:
    assert spec.parse(changed(lines), "node.yaml", Spec).join == join


def test_a_single_check_to_mute_needs_no_brackets() -> None:
    node = spec.parse(GOOD + "diagnose: {mute: host.dns}\n", "node.yaml", Spec)
    assert node.diagnose.mute == ("host.dns",)


@pytest.mark.parametrize(
    "digest",
    [
        pytest.param("ab" * 32, id="digits"),
        pytest.param("AB" * 32, id="capitals"),
        pytest.param("ab" * 32 + "  dist/nodeagent.pyz", id="a-line-of-sha256sum"),
        pytest.param("ab" * 32 + " *nodeagent.pyz", id="a-line-of-sha256sum-binary"),
        pytest.param("sha256:" + "ab" * 32, id="of-a-registry"),
    ],
)
def test_a_digest_is_taken_as_people_copy_it(digest: str) -> None:
    node = spec.parse(GOOD + f"consul:\n  archive: /x\n  sha256: {digest}\n", "", Spec)
    assert node.consul.sha256 == "ab" * 32


def test_all_mistakes_are_reported_at_once() -> None:
    text = "cluster: Demo\nrole: boss\nservers: 3\naddress: eth1\nsecurity: off\nengin: {}\n"
    assert [line.split(" ")[1] for line in problems(text)] == ["cluster:", "role:", "engin:"]
    with pytest.raises(SpecError) as caught:
        spec.parse(text, "node.yaml", Spec)
    assert caught.value.message.endswith("dashes (and 2 more: nodeagent validate)")
    assert caught.value.exit_code == Exit.BAD_SPEC


@pytest.mark.parametrize(
    ("make", "message"),
    [
        pytest.param(
            lambda path: path.unlink(missing_ok=True),
            "there is no such file (write one; nodeagent schema lists the keys)",
            id="missing",
        ),
        pytest.param(lambda path: path.mkdir(), "is a directory, not a file", id="directory"),
        pytest.param(
            lambda path: path.write_bytes(b"cluster: \xff"),
            "is not UTF-8 text (byte 9) (save it as UTF-8)",
            id="latin-1",
        ),
        pytest.param(
            lambda path: path.write_bytes(bytes(300)),
            "holds only zero bytes, as a file may after a power cut (copy it again)",
            id="zero-bytes",
        ),
        pytest.param(
            lambda path: path.write_bytes(b"#" * 10_000_000),
            "has more than 65536 bytes (a spec has a few hundred: is this the right file?)",
            id="ten-megabytes",
        ),
        pytest.param(
            lambda path: path.symlink_to(path),
            "cannot be read: Too many levels of symbolic links",
            id="link-to-itself",
        ),
    ],
)
def test_a_file_that_cannot_be_read_is_a_wrong_spec(
    make: Any, message: str, tmp_path: Path
) -> None:
    path = tmp_path / "node.yaml"
    make(path)
    with pytest.raises(SpecError) as caught:
        spec.load(path, Spec)
    assert str(caught.value) == f"{path}: {message}"


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"])
def test_an_encoding_that_the_file_declares_is_no_mistake(encoding: str, tmp_path: Path) -> None:
    """PowerShell's `>` writes UTF-16 with a byte-order mark; some editors do so for UTF-8."""
    path = tmp_path / "node.yaml"
    path.write_bytes(GOOD.replace("cluster: demo", "cluster: demo  # Zürich").encode(encoding))
    assert spec.load(path, Spec).cluster == "demo"


def test_a_key_that_is_left_out_has_its_default() -> None:
    node = spec.parse(GOOD, "node.yaml", Spec)
    assert (node.join, node.domain, node.consul) == (
        ("10.10.0.11", "10.10.0.12"),
        "consul",
        Consul(runtime="container", image="hashicorp/consul:1.21", archive=None, sha256=None),
    )
    assert (node.majority, node.is_server, node.key_prefix) == (2, True, "nodeagent/demo/")
    assert node.engine.log is None
    assert node.swarm == Swarm(mode="auto", image="swarm:1.2.9", archive=None, sha256=None)


@pytest.mark.parametrize(
    ("consul", "as_", "image"),
    [
        pytest.param("", Cluster, "hashicorp/consul:2.1.1", id="new-machines"),
        pytest.param("", Spec, "hashicorp/consul:1.21", id="a-node-that-is-there"),
        pytest.param(
            "consul: {image: 'hashicorp/consul:1.21'}", Cluster, "hashicorp/consul:1.21", id="named"
        ),
        pytest.param(
            f"consul: {{archive: /a.tar, sha256: {'0' * 64}}}",
            Cluster,
            "hashicorp/consul:1.21",
            id="what-an-archive-holds",
        ),
    ],
)
def test_a_file_that_names_no_consul_image_gets_the_default_of_its_kind(
    consul: str, as_: type, image: str
) -> None:
    """Another one in `node.yaml` would restart every Consul when the agent is upgraded."""
    text = GOOD if as_ is Spec else GOOD.replace("role: server\n", "")
    assert spec.parse(text + consul, "", as_).consul.image == image


def test_a_section_with_everything_commented_out_is_its_default() -> None:
    assert spec.parse(GOOD + "consul:\n#  runtime: binary\n", "", Spec).consul == Consul()


@pytest.mark.parametrize(
    "node",
    [
        pytest.param(
            Spec(cluster="a", role="server", servers=1, address="eth1", security="off"), id="least"
        ),
        pytest.param(
            Spec(
                cluster="a-1",
                role="worker",
                servers=5,
                address="10.1.2.3",
                join=("srv.example.com", "provider=digitalocean tag_name=x"),
                domain="c.example",
                datacenter="nyc3",
                security="off",
                consul=Consul(runtime="binary", archive="/srv/consul.zip", sha256="0" * 64),
                engine=Engine(log=Log(driver="local", max_size="5m", max_file=3)),
                agent=Agent(package="nodeagent==1.0", index="https://example.com/simple"),
            ),
            id="everything",
        ),
    ],
)
def test_a_spec_is_read_back_as_it_was_written(node: Spec) -> None:
    text = yaml.safe_dump(spec.dump(node))
    assert spec.parse(text, "node.yaml", Spec) == node


def test_a_cluster_has_no_role() -> None:
    assert spec.parse(GOOD.replace("role: server\n", ""), "c.yaml", Cluster).servers == 3
    with pytest.raises(SpecError, match="role: unknown key"):
        spec.parse(GOOD, "c.yaml", Cluster)


def test_garbage_never_escapes_as_another_error() -> None:
    """Any bytes are a spec, or a SpecError in lines a terminal can show."""
    chance = random.Random(2016)
    bits = [
        *"[]{}:-&*!|>'\"%@`,#? \n\t<=~.0",
        "\0",
        "\x85",
        "\u2028",
        "é",
        "!!int ",
        "? ",
        "2024-13-45",
    ]
    refused = 0
    for _ in range(1500):
        text = list(GOOD + "consul: {runtime: binary}\nengine:\n  log: {max_file: 3}\n")
        for _ in range(chance.randint(1, 6)):
            text[chance.randrange(len(text))] = chance.choice(bits)
        try:
            spec.parse("".join(text), "node.yaml", Spec)
        except SpecError as error:
            refused += 1
            lines = str(error).split("\n")
            assert all(line.isprintable() and len(line) < 500 for line in lines), lines
    assert refused > 500


# -- the published schema

SOUND = [
    GOOD,
    changed("servers: '3'"),
    changed("role: manager"),
    GOOD + "backups: {size: 2 GiB}\n",
    changed("address: eth1"),
    changed("address: 10.10.0.11"),
    changed("join: 10.0.0.1"),
    changed("security: 'off'"),
    GOOD + "diagnose: {mute: host.dns}\n",
    changed("join: [a.example.com, 10.0.0.1, 'provider=aws tag=x', _srv._tcp.x.]"),
    GOOD + "consul:\n",
    GOOD + "engine: {log: }\nconsul: {archive: null}\n",
    GOOD + "engine: {log: {driver: local, max_size: 1g, max_file: 2}}\n",
    GOOD + f"consul: {{runtime: binary, archive: /srv/x, sha256: {'b' * 64}}}\n",
    GOOD + f"swarm: {{mode: native, image: a/b:1, archive: /srv/x, sha256: {'b' * 64}}}\n",
    GOOD.replace("security: off", "swarm: {mode: classic}"),
    GOOD + f"datacenter: {'c' * 40}\ndomain: {'d' * 63}.{'e' * 63}.example.com\n",
]
WRONG = [
    "[]",
    "cluster: demo\n",
    changed("cluster: Demo"),
    changed("cluster: " + "a" * 41),
    changed("cluster: a-"),
    changed("role: boss"),
    changed("servers: 10"),
    changed("servers: true"),
    changed("address: ''"),
    changed("address: 3"),
    changed("join: 10.0.0.1, 10.0.0.2"),
    changed("join: ''"),
    changed("join: [3]"),
    changed("join: [10.0.0.300]"),
    changed("join: [10.0.0]"),
    changed("join: [a..b]"),
    changed("join:"),
    changed("security: on"),
    changed("security: 0"),
    GOOD + "swarm: {mode: classical}\n",
    GOOD + "swarm: {image: ''}\n",
    GOOD + "extra: 1\n",
    GOOD + "consul: {image: ''}\n",
    GOOD + "consul: []\n",
    GOOD + "consul: {runtime: pod}\n",
    GOOD + "engine: {log: {max_size: 10}}\n",
    GOOD + "engine: {log: {max_size: 10B}}\n",
    GOOD + "engine: {log: {max_file: 1}}\n",
    GOOD + "agent: {url: ftp://example.com/x}\n",
    GOOD + "domain: Consul\n",
    GOOD + f"domain: {'d' * 64}.example\n",
    GOOD + f"domain: {'.'.join(['d' * 47] * 3)}\n",
    GOOD + "datacenter:\n",
]
# What JSON Schema cannot say, or says in its own way: it takes these, and the parser does not.
ONLY_OURS = [
    changed("servers: 3.0"),
    changed("servers: '99'"),
    changed("address: 127.0.0.1"),
    changed("address: 1.2.3.4.5"),
    changed("address: 'fd00::1'"),
    changed("join: []").replace("role: server", "role: worker"),
    GOOD + "consul: {archive: /srv/x}\n",
    GOOD + "swarm: {archive: /srv/x}\n",
    GOOD + "swarm: {mode: classic}\n",
    changed("join: ['provider=x']") + f"agent: {{sha256: {'a' * 64}}}\n",
    GOOD + "agent: {index: 'https://example.com/simple'}\n",
]


@functools.cache
def schema_validator() -> Any:
    jsonschema.Draft202012Validator.check_schema(json_schema.json_schema())
    return jsonschema.Draft202012Validator(json_schema.json_schema())


def schema_takes(text: str) -> bool:
    return bool(schema_validator().is_valid(yaml.safe_load(text)))


def parser_takes(text: str) -> bool:
    try:
        spec.parse(text, "node.yaml", Spec)
    except SpecError:
        return False
    return True


def test_schema_and_parser_take_the_same() -> None:
    assert [text for text in SOUND if not (parser_takes(text) and schema_takes(text))] == []


def test_schema_and_parser_refuse_the_same() -> None:
    assert [text for text in WRONG if parser_takes(text) or schema_takes(text)] == []


def test_the_schema_is_milder_than_the_parser_only_in_known_cases() -> None:
    verdicts = {(parser_takes(text), schema_takes(text)) for text in ONLY_OURS}
    assert verdicts == {(False, True)}


def test_the_committed_schema_is_current() -> None:
    committed = json.loads((PROJECT / "docs/node.schema.json").read_text("utf-8"))
    assert committed == json_schema.json_schema(), "run `make schema`"


@pytest.mark.parametrize(
    ("text", "after_s"),
    [("90s", 90), ("15m", 900), ("24h", 86400), ("2d", 172800), ("never", None)],
)
def test_a_grace_period_is_parsed_as_seconds_or_as_never(text: str, after_s: int | None) -> None:
    node = spec.parse(GOOD + f"reaper: {{after: {text}}}\n", "node.yaml", Spec)
    assert node.reaper.after_s == after_s


@pytest.mark.parametrize(
    ("written", "corrected"),
    [
        ("ports:\n  public: 80, 443", "write [80, 443]"),
        ("public: 80, 443", "write `ports: {public: [80, 443]}`"),
        ("public: 443", "write `ports: {public: [443]}`"),
        ("ports: [80, 53/udp]", "write `ports: {public: [80, 53/udp]}`"),
        ("ports: 80, 443", "write `ports: {public: [80, 443]}`"),
        ("backups: {repository: 's3:h/b'}", "write `backups: {volumes: {repository: s3:h/b}}`"),
        ("send: curl -u me:hunter2", "write `backups: {send: …}`"),
    ],
)
def test_a_common_mistake_shows_the_correct_line(written: str, corrected: str) -> None:
    with pytest.raises(SpecError) as raised:
        spec.parse(f"{GOOD}{written}\n", "node.yaml", spec.Spec)
    [problem] = raised.value.problems
    assert problem.hint.endswith(corrected)
