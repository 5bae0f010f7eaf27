"""What root on a worker finds on its disk, and what it can ask of the servers with that."""

from __future__ import annotations

import base64
import json
import re
import struct
from collections.abc import Callable
from dataclasses import dataclass, field

from nodeagent.core import paths
from nodeagent.core.errors import Secret
from nodeagent.machine.pki.local_pki import LocalPki
from nodeagent.spec import cluster_secrets
from nodeagent.spec.worker_requests import TokenRequest, request_id
from tests.lab.clusters import cluster
from tests.lab.observers.secret_searches import PREFIX, TOKENS, UUID, as_server, ask, store
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Machine

# Where our keys could be; `engine` and `images` are what containers are made of.
DIRECTORIES = ("etc/nodeagent", "opt/nodeagent/user-data", "var/lib/cloud")


@dataclass(frozen=True)
class Loot:
    """What the attacker has found on the worker's disk."""

    worker: Machine
    tokens: tuple[str, ...] = field(repr=False)
    own: str = field(repr=False)  # the node's token
    enrolment: str = field(repr=False)
    generation: str
    authority: str = field(repr=False)
    pki: LocalPki = field(repr=False)

    def request(self, token: str, *, text: str = "") -> str:
        """A request to the servers for this token, or for what is none."""
        wanted = Secret(token)
        sealed = self.pki.seal(self.authority, Secret(text or token))
        return TokenRequest(request_id(wanted), self.generation, sealed).dump()

    def enrol(self, node: str, token: str, *, text: str = "") -> None:
        said = ask(
            self.worker,
            "PUT",
            f"kv/{PREFIX}enrol/{node}",
            self.request(token, text=text),
            token=self.enrolment,
        )
        assert said.text == "true"

    def answer_to(self, server: Machine, node: str, timeout_s: float = 20) -> str:
        """What the servers answer to the request that is there now."""

        def answered() -> str | Waiting:
            _, value = store(server)[f"{PREFIX}enrol/{node}"]
            request = TokenRequest.parse(base64.b64decode(value).decode())
            assert request is not None
            return request.answer or Waiting(cluster.status(server).get("sentence"))

        return wait_until(answered, timeout_s, f"an answer to the request of {node}")


def catalogued(server: Machine, service: str) -> list[tuple[str, str, int]]:
    found = as_server(server, f"catalog/service/{service}")
    return sorted((each["Node"], each["Address"], each["ServicePort"]) for each in found)


def packed(value: object) -> bytes:
    """MessagePack of what Consul's RPC takes: short maps, short texts, small numbers, flags."""
    if isinstance(value, dict):
        return bytes([0x80 | len(value)]) + b"".join(
            packed(k) + packed(v) for k, v in value.items()
        )
    if isinstance(value, bool):
        return b"\xc3" if value else b"\xc2"
    if isinstance(value, int):
        return bytes([value])
    data = str(value).encode()
    head = bytes([0xA0 | len(data)]) if len(data) < 32 else b"\xda" + struct.pack(">H", len(data))
    return head + data


def consuls_words(machine: Machine) -> str:
    return machine.journal(paths.CONSUL_UNIT, since="-2min")


def wait_said(words: Callable[[], str], pattern: str) -> None:
    def said() -> bool | Waiting:
        text = words()
        return re.search(pattern, text) is not None or Waiting(text[-400:])

    wait_until(said, 20, f"the words {pattern}")


def search_worker(worker: Machine) -> Loot:
    tops = [worker.upper / directory for directory in DIRECTORIES]
    tops += [cluster.inside(worker, "/run/cloud-init")]
    tops += [path for path in worker.state.iterdir() if path.name not in ("engine", "images")]
    found: set[str] = set()
    for path in tops:
        files = [each for each in path.rglob("*") if each.is_file()] if path.is_dir() else [path]
        for file in files:
            found |= {each.decode() for each in UUID.findall(file.read_bytes())}
    given = json.loads(worker.read("/etc/nodeagent/secrets.json"))
    shown = json.loads(worker.read(TOKENS))
    enrolment, own = given["enrolment"], shown["token"]
    assert {enrolment, own, shown["recovery"]} <= found, "the search finds what is there"
    authority, tokens = given["authorities"][-1], tuple(sorted(found))
    return Loot(worker, tokens, own, enrolment, given["generation"], authority, LocalPki())


def is_known(asked: Machine, token: str) -> bool:
    return ask(asked, "GET", "acl/token/self", token=token).status == 200


def granted(node: str, made_up: str) -> str:
    """The token that a node has once its request is granted."""
    return cluster_secrets.node_token(Secret(made_up), node).reveal()
