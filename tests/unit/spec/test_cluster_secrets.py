"""The secrets file: read back as written; what is wrong is one message, and shows no secret."""

from __future__ import annotations

import json
import random
import re
import uuid
from collections.abc import Iterator
from dataclasses import replace

import pytest

from nodeagent.core.errors import Exit, Secret, SpecError
from nodeagent.spec import cluster_secrets
from nodeagent.spec.cluster_secrets import NodeTokens, ServerSecrets, WorkerSecrets
from nodeagent.spec.spec import Role
from tests.unit.fakes import NOW, PKI, make_spec, server_secrets, worker_secrets

SERVER, WORKER = server_secrets(), worker_secrets()
SPEC = make_spec()
OTHER = cluster_secrets.new(PKI, NOW)  # another cluster
NEW = OTHER.cluster_key
NEW_CA = OTHER.authorities[0]
MADE = "copy it again, from where you keep it or from /etc/nodeagent/secrets.json of another server"
MADE_FOR_WORKERS = (
    "copy it again, from /etc/nodeagent/secrets.json of another worker or from new user-data for "
    "workers"
)


def rotating(purpose: cluster_secrets.Purpose, phase: str) -> ServerSecrets:
    """The servers' secrets in one phase of a rotation."""
    seeds = (SERVER.cluster_key, NEW) if phase == "spread" else (NEW, SERVER.cluster_key)
    authorities: tuple[str, ...] = (SERVER.authorities[0], NEW_CA)
    if purpose != "ca":
        authorities = SERVER.authorities
    elif phase == "switched":
        authorities = (NEW_CA, SERVER.authorities[0])
    return replace(
        SERVER,
        authorities=authorities,
        rotated={purpose: seeds},
        serial=7,
        rotating=purpose,
        phase=phase,
    )


ROTATED = replace(SERVER, rotated={"gossip": (NEW,), "tokens": (NEW,)}, serial=6)
PHASES = [
    pytest.param(rotating(purpose, phase), id=f"{purpose}-{phase}")
    for purpose in cluster_secrets.PURPOSES
    for phase in ("spread", "switched")
]


# -- what is written is read back


@pytest.mark.parametrize(
    "kept", [pytest.param(SERVER, id="new"), pytest.param(ROTATED, id="rotated"), *PHASES]
)
def test_a_servers_file_is_read_back(kept: ServerSecrets) -> None:
    assert (
        cluster_secrets.parse(cluster_secrets.dump(kept).reveal(), "s.json", "server", PKI) == kept
    )


@pytest.mark.parametrize(
    "kept", [pytest.param(SERVER, id="new"), pytest.param(ROTATED, id="rotated"), *PHASES]
)
def test_a_workers_file_is_read_back_and_holds_no_key_of_the_cluster(kept: ServerSecrets) -> None:
    for_worker = cluster_secrets.for_workers(kept, SPEC, PKI, NOW)
    text = cluster_secrets.dump(for_worker).reveal()
    assert cluster_secrets.parse(text, "s.json", "worker", PKI) == for_worker
    assert for_worker.serial == kept.serial
    keys = cluster_secrets.derive_keys(kept, PKI)
    assert keys.server_token is not None
    seeds = [seed for purpose in cluster_secrets.PURPOSES for seed in kept.seeds(purpose)]
    for key in (kept.cluster_key, *seeds, keys.server_token):
        assert key.reveal() not in text
    assert for_worker.authorities == kept.authorities


def test_a_new_cluster_has_one_key_for_everything() -> None:
    assert (SERVER.serial, SERVER.rotated, SERVER.phase) == (0, {}, "")
    assert {SERVER.seeds(purpose) for purpose in cluster_secrets.PURPOSES} == {
        (SERVER.cluster_key,)
    }
    assert cluster_secrets.new(PKI, NOW).cluster_key != cluster_secrets.new(PKI, NOW).cluster_key


# -- which key is in use when


@pytest.mark.parametrize(
    ("phase", "gossip", "token", "newest"),
    [
        pytest.param("spread", ["old", "new"], "old", "new", id="the-new-one-is-known-not-used"),
        pytest.param("switched", ["new", "old"], "new", "new", id="the-old-one-is-still-accepted"),
    ],
)
def test_each_phase_of_a_rotation_has_its_keys(
    phase: str, gossip: list[str], token: str, newest: str
) -> None:
    seeds = {"old": SERVER.cluster_key, "new": NEW}
    gossip_keys = cluster_secrets.derive_keys(rotating("gossip", phase), PKI).gossip
    assert list(gossip_keys) == [
        cluster_secrets.gossip_key(PKI, seeds[position]) for position in gossip
    ]
    kept = rotating("tokens", phase)
    keys = cluster_secrets.derive_keys(kept, PKI)
    assert keys.server_token == cluster_secrets.derive_token(PKI, seeds[token], "server token")
    assert keys.enrolment == cluster_secrets.derive_token(PKI, seeds[newest], "enrolment token")
    assert keys.generation == cluster_secrets.token_generation(PKI, seeds[newest])
    worker = cluster_secrets.for_workers(kept, SPEC, PKI, NOW)
    assert cluster_secrets.derive_keys(worker, PKI) == replace(keys, server_token=None)


def test_a_workers_certificate_is_by_the_ca_in_use() -> None:
    for phase, authority in (("spread", SERVER.authorities[0]), ("switched", NEW_CA)):
        for_worker = cluster_secrets.for_workers(rotating("ca", phase), SPEC, PKI, NOW)
        assert PKI.is_signed(for_worker.certificate.reveal(), authority)
        assert PKI.certificates(for_worker.certificate.reveal())[0].names == ("worker.dc1.consul",)


# -- what is wrong


def server_file(**changes: object) -> str:
    return changed(cluster_secrets.dump(SERVER), changes)


def worker_file(**changes: object) -> str:
    return changed(cluster_secrets.dump(WORKER), changes)


def changed(good: Secret, changes: dict[str, object]) -> str:
    """The good file with other values; one of None is left out."""
    data = json.loads(good.reveal()) | changes
    return json.dumps({key: value for key, value in data.items() if value is not None})


CANARY = "Q0FOQVJZ"  # what no message may show


def values_of(text: str) -> Iterator[str]:
    """Everything in a file that a message must not repeat: pieces of its values."""
    for value in re.findall(r'"([^"]{8,})"', text):
        if not re.fullmatch(r"[a-z_]+", value):
            yield from (value[start : start + 8] for start in range(0, len(value) - 7, 4))


def error_message(text: str, role: Role) -> str:
    """The one message about what is wrong, which shows nothing of the file."""
    with pytest.raises(SpecError) as caught:
        cluster_secrets.parse(text, "s.json", role, PKI)
    assert caught.value.exit_code == Exit.BAD_SPEC
    assert len(caught.value.problems) == 1
    message = str(caught.value)
    assert caught.value.__cause__ is None
    assert caught.value.__suppress_context__, "or a traceback would show what was being read"
    assert "\n" not in message
    assert CANARY not in message
    assert not [piece for piece in values_of(text) if piece in message]
    return message


SHORT = "QUFB"
WRONG_SERVER = [
    pytest.param(f'["{CANARY}"]', f"s.json: holds no JSON object ({MADE})", id="a-list"),
    pytest.param(f'"{CANARY}"', f"s.json: holds no JSON object ({MADE})", id="the-key-alone"),
    pytest.param("null", f"s.json: holds no JSON object ({MADE})", id="null"),
    pytest.param("NaN", f"s.json: holds NaN, which is not JSON ({MADE})", id="not-a-number"),
    pytest.param("{}", f"s.json: cluster_key: is missing ({MADE})", id="an-empty-object"),
    pytest.param(
        cluster_secrets.dump(WORKER).reveal(),
        "s.json: holds a worker's secrets (a server needs the cluster key)",
        id="a-workers-file",
    ),
    pytest.param(
        server_file(cluster_key=SHORT),
        f"s.json: cluster_key: is not 32 bytes in base64 ({MADE})",
        id="a-key-too-short",
    ),
    pytest.param(
        server_file(cluster_key=SERVER.cluster_key.reveal()[:-4] + "AAAAAAAA"),
        f"s.json: cluster_key: is not 32 bytes in base64 ({MADE})",
        id="a-key-too-long",
    ),
    pytest.param(
        server_file(cluster_key=SERVER.cluster_key.reveal()[:-1]),
        f"s.json: cluster_key: is not 32 bytes in base64 ({MADE})",
        id="a-key-without-its-last-letter",
    ),
    pytest.param(
        server_file(cluster_key="Zürich" + CANARY),
        f"s.json: cluster_key: is not 32 bytes in base64 ({MADE})",
        id="a-key-that-is-not-base64",
    ),
    pytest.param(
        server_file(cluster_key=7),
        f"s.json: cluster_key: is not 32 bytes in base64 ({MADE})",
        id="a-number-for-a-key",
    ),
    pytest.param(
        server_file(cluster_key=NEW.reveal()),
        f"s.json: authorities: do not belong to this cluster key ({MADE})",
        id="the-key-of-another-cluster",
    ),
    pytest.param(
        server_file(authorities=[NEW_CA]),
        f"s.json: authorities: do not belong to this cluster key ({MADE})",
        id="the-ca-of-another-cluster",
    ),
    pytest.param(
        server_file(authorities=[SERVER.authorities[0], NEW_CA]),
        f"s.json: authorities: do not belong to this cluster key ({MADE})",
        id="one-ca-too-many",
    ),
    pytest.param(
        server_file(authorities=None),
        f"s.json: authorities: is not a list of one or two ({MADE})",
        id="no-ca",
    ),
    pytest.param(
        server_file(authorities=[]),
        f"s.json: authorities: is not a list of one or two ({MADE})",
        id="no-ca-in-the-list",
    ),
    pytest.param(
        server_file(authorities=SERVER.authorities[0]),
        f"s.json: authorities: is not a list of one or two ({MADE})",
        id="a-ca-without-a-list",
    ),
    pytest.param(
        server_file(authorities=[7]),
        f"s.json: authorities: is not a list of strings ({MADE})",
        id="a-number-for-a-ca",
    ),
    pytest.param(
        server_file(authorities=[CANARY]),
        f"s.json: authorities: cannot be read: it is not one in PEM form ({MADE})",
        id="junk-for-a-ca",
    ),
    pytest.param(
        server_file(serial=-1), f"s.json: serial: is not a whole number ({MADE})", id="below-zero"
    ),
    pytest.param(
        server_file(serial=True), f"s.json: serial: is not a whole number ({MADE})", id="yes"
    ),
    pytest.param(
        server_file(serial=CANARY), f"s.json: serial: is not a whole number ({MADE})", id="a-word"
    ),
    pytest.param(
        server_file(clusterkey=CANARY),
        f"s.json: clusterkey: unknown key ({MADE})",
        id="a-typing-mistake",
    ),
    pytest.param(
        server_file(**{NEW.reveal(): 1}),
        f"s.json: unknown key ({MADE})",
        id="a-key-where-a-name-should-be",
    ),
    pytest.param(
        server_file(**{str(uuid.UUID(int=0x0123456789ABCDEF0123456789ABCDEF)): 1}),
        f"s.json: unknown key ({MADE})",
        id="a-token-where-a-name-should-be",
    ),
    pytest.param(
        server_file(rotated=[CANARY]),
        f"s.json: rotated: is not a mapping of gossip, tokens, ca to lists of keys ({MADE})",
        id="rotated-is-no-mapping",
    ),
    pytest.param(
        server_file(rotated={CANARY: []}),
        f"s.json: rotated: is not a mapping of gossip, tokens, ca to lists of keys ({MADE})",
        id="rotated-for-something-else",
    ),
    pytest.param(
        server_file(rotated={"gossip": [SHORT]}),
        f"s.json: rotated.gossip: is not 32 bytes in base64 ({MADE})",
        id="a-rotated-key-too-short",
    ),
    pytest.param(
        server_file(rotated={"gossip": []}),
        f"s.json: rotated.gossip: is not a list of one or two ({MADE})",
        id="rotated-away",
    ),
    pytest.param(
        server_file(rotated={"gossip": [NEW.reveal()] * 3}),
        f"s.json: rotated.gossip: is not a list of one or two ({MADE})",
        id="three-keys",
    ),
    pytest.param(
        server_file(rotated={"gossip": [SERVER.cluster_key.reveal(), NEW.reveal()]}),
        f"s.json: rotated: does not fit rotating and phase ({MADE})",
        id="two-keys-and-no-rotation",
    ),
    pytest.param(
        server_file(rotating="gossip", phase="spread"),
        f"s.json: rotated: does not fit rotating and phase ({MADE})",
        id="a-rotation-without-its-keys",
    ),
    pytest.param(
        changed(cluster_secrets.dump(rotating("tokens", "spread")), {"rotating": "gossip"}),
        f"s.json: rotated: does not fit rotating and phase ({MADE})",
        id="the-rotation-of-something-else",
    ),
    pytest.param(
        changed(cluster_secrets.dump(rotating("tokens", "spread")), {"phase": CANARY}),
        f"s.json: rotated: does not fit rotating and phase ({MADE})",
        id="no-such-phase",
    ),
    pytest.param(
        changed(cluster_secrets.dump(rotating("tokens", "spread")), {"phase": None}),
        f"s.json: rotated: does not fit rotating and phase ({MADE})",
        id="a-rotation-in-no-phase",
    ),
    pytest.param(
        changed(cluster_secrets.dump(rotating("tokens", "spread")), {"phase": 7}),
        f"s.json: phase: is not a string ({MADE})",
        id="a-number-for-a-phase",
    ),
    pytest.param(
        changed(
            cluster_secrets.dump(rotating("ca", "spread")),
            {"authorities": [NEW_CA, *SERVER.authorities]},
        ),
        f"s.json: authorities: do not belong to this cluster key ({MADE})",
        id="cas-in-the-wrong-order",
    ),
    pytest.param(
        changed(
            cluster_secrets.dump(rotating("ca", "spread")),
            {"authorities": list(SERVER.authorities)},
        ),
        f"s.json: authorities: do not belong to this cluster key ({MADE})",
        id="one-ca-while-two-are-accepted",
    ),
]
FORBIDDEN = (
    "s.json: cluster_key: is the cluster's key, which no worker may have (give this machine what "
    "`nodeagent user-data --role worker` writes)"
)
WRONG_WORKER = [
    pytest.param(cluster_secrets.dump(SERVER).reveal(), FORBIDDEN, id="a-servers-file"),
    pytest.param(
        worker_file(cluster_key=SERVER.cluster_key.reveal()), FORBIDDEN, id="the-cluster-key-too"
    ),
    pytest.param(worker_file(cluster_key=""), FORBIDDEN, id="an-empty-cluster-key"),
    pytest.param(
        worker_file(rotated={"gossip": [NEW.reveal()]}), FORBIDDEN, id="rotated-keys-of-servers"
    ),
    pytest.param(
        "{}", f"s.json: gossip_key: is missing ({MADE_FOR_WORKERS})", id="an-empty-object"
    ),
    pytest.param(
        worker_file(gossip_key=SHORT),
        f"s.json: gossip_key: is not 32 bytes in base64 ({MADE_FOR_WORKERS})",
        id="a-gossip-key-too-short",
    ),
    *(
        pytest.param(
            worker_file(**{key: None}),
            f"s.json: {key}: is missing ({MADE_FOR_WORKERS})",
            id=f"no-{key}",
        )
        for key in ("gossip_key", "certificate", "enrolment", "generation")
    ),
    *(
        pytest.param(
            worker_file(**{key: [CANARY]}),
            f"s.json: {key}: is not a string ({MADE_FOR_WORKERS})",
            id=f"a-list-for-{key}",
        )
        for key in ("certificate", "enrolment", "generation")
    ),
    *(
        pytest.param(
            worker_file(**{key: ""}),
            f"s.json: {key}: is not a string ({MADE_FOR_WORKERS})",
            id=f"empty-{key}",
        )
        for key in ("certificate", "enrolment", "generation")
    ),
    pytest.param(
        worker_file(certificate=CANARY),
        f"s.json: certificate: cannot be read: it is not one in PEM form ({MADE_FOR_WORKERS})",
        id="junk-for-a-certificate",
    ),
    pytest.param(
        worker_file(authorities=[CANARY]),
        f"s.json: authorities: cannot be read: it is not one in PEM form ({MADE_FOR_WORKERS})",
        id="junk-for-a-ca",
    ),
    pytest.param(
        worker_file(authorities=[NEW_CA]),
        f"s.json: certificate: is not signed by one of authorities ({MADE_FOR_WORKERS})",
        id="a-certificate-of-another-ca",
    ),
    pytest.param(
        worker_file(
            certificate=cluster_secrets.for_workers(OTHER, SPEC, PKI, NOW).certificate.reveal()
        ),
        f"s.json: certificate: is not signed by one of authorities ({MADE_FOR_WORKERS})",
        id="the-certificate-of-another-cluster",
    ),
    pytest.param(
        worker_file(servers=3),
        f"s.json: servers: unknown key ({MADE_FOR_WORKERS})",
        id="a-key-of-the-spec",
    ),
    pytest.param(
        worker_file(serial="1"),
        f"s.json: serial: is not a whole number ({MADE_FOR_WORKERS})",
        id="a-text",
    ),
]


@pytest.mark.parametrize(("text", "expected"), WRONG_SERVER)
def test_each_mistake_in_a_servers_file_has_its_message(text: str, expected: str) -> None:
    assert error_message(text, "server") == expected


@pytest.mark.parametrize(("text", "expected"), WRONG_WORKER)
def test_each_mistake_in_a_workers_file_has_its_message(text: str, expected: str) -> None:
    assert error_message(text, "worker") == expected


@pytest.mark.parametrize(
    ("text", "line"),
    [
        pytest.param(CANARY, 1, id="no-json"),
        pytest.param(server_file()[:-2], 1, id="cut-at-the-end"),
        pytest.param(f'{{\n "cluster_key": "{CANARY}', 2, id="cut-in-the-key"),
        pytest.param(f'{{\n "cluster_key": {CANARY}}}', 2, id="a-key-without-quotes"),
        pytest.param(f"{{\n\n {CANARY}: 1}}", 3, id="a-name-without-quotes"),
    ],
)
def test_what_is_no_json_is_named_with_its_line(text: str, line: int) -> None:
    message = error_message(text, "server")  # in whatever wording this Python has for it
    assert message.startswith(f"s.json:{line}: is not JSON: ")
    assert message.endswith(f" ({MADE})")


def as_read(data: bytes) -> str:
    """A file's bytes as Files.read returns them."""
    return data.decode("utf-8", "surrogateescape")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_a_copy_in_another_encoding_holds_the_same_keys(encoding: str) -> None:
    """PowerShell writes UTF-16: `ssh server1 sudo cat /etc/nodeagent/secrets.json > s.json`."""
    text = as_read(server_file().encode(encoding))
    assert cluster_secrets.parse(text, "s.json", "server", PKI) == SERVER


@pytest.mark.parametrize(
    ("data", "fault"),
    [
        pytest.param(b"", "is empty", id="nothing"),
        pytest.param(b" \n", "is empty", id="an-empty-line"),
        pytest.param(bytes(512), "holds only zero bytes, as a file may after a power cut", id="0"),
        pytest.param(b"\x1f\x8b\x08\xff", "is not text in UTF-8 or UTF-16", id="gzip"),
        pytest.param(b"\xff\xfe{", "is not text in UTF-8 or UTF-16", id="half-a-character"),
    ],
)
def test_a_damaged_copy_is_to_be_copied_again(data: bytes, fault: str) -> None:
    """Never to be made anew: other keys fit no cluster that runs."""
    assert error_message(as_read(data), "server") == f"s.json: {fault} ({MADE})"
    assert error_message(as_read(data), "worker") == f"s.json: {fault} ({MADE_FOR_WORKERS})"


def test_a_file_of_brackets_alone_is_a_mistake_like_any_other() -> None:
    """Python's parser gives up on it with another error than on other texts."""
    assert "s.json" in error_message("[" * 100_000, "server")


def test_any_damage_is_a_mistake_or_no_change_of_what_is_secret() -> None:
    """Whatever bytes are altered: the same secrets, or one message that shows nothing of them."""
    chance = random.Random(2016)
    refused = 0
    for _ in range(400):
        good = chance.choice((SERVER, WORKER))
        role: Role = "server" if good is SERVER else "worker"
        text = list(cluster_secrets.dump(good).reveal())
        for _ in range(chance.randint(1, 3)):
            text[chance.randrange(len(text))] = chance.choice('{}[]":,\\ \nA7\0é')
        fault = fault_of("".join(text), role)
        refused += bool(fault)
        assert fault.isprintable()
        assert not [
            piece for piece in values_of(cluster_secrets.dump(good).reveal()) if piece in fault
        ]
    assert refused > 100


def fault_of(text: str, role: Role) -> str:
    try:
        cluster_secrets.parse(text, "s.json", role, PKI)
    except SpecError as error:
        return str(error)
    return ""


# -- a node's own tokens

OWN = NodeTokens(Secret("recovery-1"), {"aaaa": Secret("token-1"), "bbbb": Secret("token-2")})


@pytest.mark.parametrize("in_use", ["", "aaaa", "bbbb"])
def test_a_nodes_own_tokens_are_read_back(in_use: str) -> None:
    own = replace(OWN, in_use=in_use)
    assert NodeTokens.parse(own.dump().reveal()) == own
    assert "token-1" not in repr(own)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "junk",
        "null",
        "7",
        "[]",
        "{}",
        '{"recovery": "r", "tokens": {}, "in_use": "aaaa"}',
        '{"recovery": "r", "tokens": [], "in_use": ""}',
        '{"recovery": "r", "tokens": {}}',
        '{"tokens": {}, "in_use": ""}',
    ],
)
def test_damaged_tokens_of_a_node_are_one_of_four_errors(text: str) -> None:
    with pytest.raises((ValueError, TypeError, AttributeError, KeyError)):
        NodeTokens.parse(text)


def test_secrets_show_themselves_nowhere() -> None:
    for kept in (
        SERVER,
        WORKER,
        rotating("ca", "spread"),
        cluster_secrets.derive_keys(SERVER, PKI),
    ):
        shown = repr(kept)
        for piece in (SERVER.cluster_key, WORKER.gossip_key, WORKER.enrolment, NEW):
            assert piece.reveal() not in shown
        assert "PRIVATE KEY" not in shown


def test_servers_and_workers_secrets_are_distinguished() -> None:
    assert isinstance(SERVER, ServerSecrets)
    assert isinstance(WORKER, WorkerSecrets)
