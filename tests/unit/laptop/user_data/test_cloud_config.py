"""User-data is valid, small and readable."""

from __future__ import annotations

import ast
import base64
import gzip
import hashlib
import json
import re
import subprocess
import uuid
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal

import pytest
import yaml

from nodeagent.core import paths
from nodeagent.core.errors import Secret, SpecError, UsageError
from nodeagent.laptop import user_data
from nodeagent.machine.pki.local_pki import LocalPki
from nodeagent.machine.pki.seeds import ORDER
from nodeagent.spec import cluster_secrets as spec_cluster_secrets
from nodeagent.spec import spec
from nodeagent.spec.cluster_secrets import ServerSecrets
from nodeagent.spec.keys import Agent, Cluster, Engine, Ports
from nodeagent.spec.spec import Role, Spec
from tests import programs
from tools import render_examples

PROJECT = Path(__file__).parents[4]
PKI = LocalPki()
NOW = 1.7e9
BOOTSTRAP = PROJECT / "cloud-init/bootstrap.py"
STAGE = "/opt/nodeagent/user-data"
NOWHERE = Agent()


def cluster(
    agent: Agent = NOWHERE,
    *,
    servers: int = 3,
    join: tuple[str, ...] = ("10.10.0.11",),
    security: Literal["off"] | None = "off",
) -> Cluster:
    return Cluster(
        cluster="demo",
        servers=servers,
        address="10.10.0.0/16",
        join=join,
        security=security,
        agent=agent,
    )


def files_of(document: str) -> dict[str, Any]:
    return {entry["path"]: entry for entry in yaml.safe_load(document)["write_files"]}


@pytest.mark.parametrize("role", ["server", "worker"])
def test_user_data_carries_the_spec_of_its_role_for_root_alone(role: Role) -> None:
    document = user_data.render(
        cluster(Agent(url="https://example.com/x", sha256="0" * 64)), role, None
    )
    assert document.startswith(f"#cloud-config\n# {role} of cluster demo")
    staged = files_of(document)[f"{STAGE}/node.yaml"]
    assert staged["permissions"] == "0600"
    node = spec.parse(staged["content"], "node.yaml", Spec)
    assert (node.role, node.servers, node.agent) == (role, 3, Agent())


def test_the_example_of_machines_from_an_image_expects_the_program_there() -> None:
    path = PROJECT / "cloud-init/image-cluster.example.yaml"
    example = spec.load(path, Cluster)
    staged = files_of(user_data.render(example, "server", render_examples.NO_KEYS))
    assert {"url", "package"}.isdisjoint(json.loads(staged[f"{STAGE}/bootstrap.json"]["content"]))
    assert "address: metadata:private\n" in staged[f"{STAGE}/node.yaml"]["content"]


def test_user_data_runs_the_bootstrap_script_as_committed() -> None:
    document = user_data.render(cluster(), "server", None)
    committed = ast.parse(BOOTSTRAP.read_text("utf-8"))
    for node in committed.body:
        if isinstance(node, ast.FunctionDef) and ast.get_docstring(node):
            del node.body[0]
    staged = ast.parse(files_of(document)[f"{STAGE}/bootstrap.py"]["content"])
    assert ast.dump(staged) == ast.dump(committed)
    at_every_boot = files_of(document)["/var/lib/cloud/scripts/per-boot/nodeagent"]
    assert at_every_boot["permissions"] == "0755"
    assert at_every_boot["content"].splitlines()[-1] == (
        f"exec python3 {STAGE}/bootstrap.py {STAGE}/bootstrap.json"
    )
    assert "    def main(argv: list[str]) -> None:\n" in document, "no longer readable as it stands"


@pytest.mark.parametrize(
    "agent",
    [
        pytest.param({}, id="baked"),
        pytest.param({"url": "https://example.com/x.pyz", "sha256": "0" * 64}, id="url"),
        pytest.param({"package": "nodeagent==0.1.0"}, id="package"),
        pytest.param(
            {"package": "nodeagent", "index": "https://example.com/simple"},
            id="package-of-an-index",
        ),
    ],
)
def test_the_script_gets_the_source_of_nodeagent(agent: dict[str, str]) -> None:
    staged = files_of(user_data.render(cluster(Agent(**agent)), "worker", None))
    assert json.loads(staged[f"{STAGE}/bootstrap.json"]["content"]) == {
        "spec": f"{STAGE}/node.yaml",
        "script": str(paths.CLOUD_INIT_SCRIPT),
        "engine": "docker-ce",
        **agent,
    }
    assert f"{STAGE}/secrets.json" not in staged


def test_user_data_has_the_key_that_docker_publishes() -> None:
    """The digest is that of https://download.docker.com/linux/debian/gpg, and of Ubuntu's."""
    key = files_of(user_data.render(cluster(), "server", None))[f"{STAGE}/docker.asc"]["content"]
    digest = "1500c1f56fa9e26b9b8f42452a553675796ade0807cdce11975eb98170b3a570"
    assert hashlib.sha256(key.encode()).hexdigest() == digest


@pytest.mark.parametrize(
    ("setting", "servers_have", "package"),
    [
        (None, "docker", "docker-ce"),
        (None, "distribution", "docker.io"),
        ("docker", "distribution", "docker-ce"),
        ("distribution", "docker", "docker.io"),
    ],
)
def test_docker_comes_from_the_setting_or_else_from_the_servers_source(
    setting, servers_have, package
) -> None:
    shared = replace(cluster(), engine=Engine(packages=setting))
    staged = files_of(user_data.render(shared, "server", None, servers_have))
    assert json.loads(staged[f"{STAGE}/bootstrap.json"]["content"])["engine"] == package
    # An earlier release rejects a spec with a key that it does not know.
    assert ("packages" in staged[f"{STAGE}/node.yaml"]["content"]) == (setting is not None)


def test_the_largest_usual_user_data_fits_hetzner_and_compressed_also_ec2() -> None:
    closed = Ports(cluster="closed")
    shared = replace(cluster(Agent(sha256="0" * 64), security=None), ports=closed)
    keys = spec_cluster_secrets.dump(spec_cluster_secrets.new(PKI, NOW))
    document = user_data.render(shared, "server", keys).encode()
    assert len(document) < 31 * 1024  # of 32, so that the user can add something
    assert len(gzip.compress(document)) < 15 * 1024  # of 16


def test_more_than_a_provider_takes_is_refused() -> None:
    assert len(user_data.render(cluster(join=("10.10.0.11",) * 1000), "server", None)) < 64 * 1024
    with pytest.raises(UsageError, match=r"providers take 65536 at most; .* a DNS name in `join`"):
        user_data.render(cluster(join=("10.10.0.11",) * 4000), "server", None)


def test_a_worker_needs_somebody_to_join_where_a_lone_server_does_not() -> None:
    lone = cluster(servers=1, join=())
    assert "role: server" in user_data.render(lone, "server", None)
    with pytest.raises(SpecError, match=r"node\.yaml of a worker: join: found nothing"):
        user_data.render(lone, "worker", None)


# -- the secrets in it


@pytest.fixture(params=["new", "while-it-rotates", "rotated"])
def cluster_secrets(request: pytest.FixtureRequest) -> ServerSecrets:
    """A cluster's secrets before, while and after all that it has was rotated."""
    new_secrets = spec_cluster_secrets.new(PKI, NOW)
    if request.param == "new":
        return new_secrets
    before = (new_secrets.cluster_key,) if request.param == "while-it-rotates" else ()
    seeds = {str(purpose): (*before, PKI.seed()) for purpose in spec_cluster_secrets.PURPOSES}
    authorities = tuple(PKI.authority(seed, NOW) for seed in seeds["ca"])
    phase = "spread" if request.param == "while-it-rotates" else ""
    return ServerSecrets(new_secrets.cluster_key, authorities, seeds, serial=1, phase=phase)


@pytest.mark.parametrize("role", ["server", "worker"])
def test_user_data_carries_the_secrets_of_its_role_for_root_alone(
    role: Role, cluster_secrets: ServerSecrets
) -> None:
    shared = cluster(security=None)
    text = user_data.secrets_text(shared, role, cluster_secrets, PKI, NOW)
    staged = files_of(user_data.render(shared, role, text))
    assert json.loads(staged[f"{STAGE}/bootstrap.json"]["content"]) == {
        "spec": f"{STAGE}/node.yaml",
        "secrets": f"{STAGE}/secrets.json",
        "script": str(paths.CLOUD_INIT_SCRIPT),
        "engine": "docker-ce",
    }
    entry = staged.pop(f"{STAGE}/secrets.json")
    assert entry["permissions"] == "0600"
    assert entry["content"] == text.reveal()
    if role == "server":
        assert entry["content"] == spec_cluster_secrets.dump(cluster_secrets).reveal()
    else:
        spec_cluster_secrets.parse(entry["content"], "secrets.json", role, PKI)
    for value in strings(json.loads(entry["content"])):
        assert value not in str(staged), "in that file alone"


def strings(data: Any) -> Iterator[str]:
    """All long texts in JSON data; the generation is a public name."""
    if isinstance(data, str) and len(data) > 8:
        yield data
    elif isinstance(data, dict | list):
        for value in data.values() if isinstance(data, dict) else data:
            yield from strings(value)


def decoded(text: str) -> Iterator[bytes]:
    """The text, and what anything in it is that could be base64."""
    yield text.encode()
    for word in re.findall(r"[A-Za-z0-9+/\n]{16,}={0,2}", text.replace("\\n", "\n")):
        packed = word.replace("\n", "").rstrip("=")
        for start in range(4):
            part = packed[start:]
            yield base64.b64decode(part[: len(part) // 4 * 4])
            yield base64.b64decode(part + "=" * (-len(part) % 4)) if len(part) % 4 != 1 else b""


def only_for_servers(cluster_secrets: ServerSecrets) -> dict[str, bytes]:
    """Everything that makes members, certificates or rules, as bytes."""
    texts = {}
    seeds = {
        cluster_secrets.cluster_key,
        *(seed for rotated_seeds in cluster_secrets.rotated.values() for seed in rotated_seeds),
    }
    tokens = [spec_cluster_secrets.derive_token(PKI, seed, "server token") for seed in seeds]
    assert spec_cluster_secrets.derive_keys(cluster_secrets, PKI).server_token in tokens
    for number, seed in enumerate(seeds):
        raw = base64.b64decode(seed.reveal())
        texts[f"seed {number}"] = raw
        texts[f"seed {number}, as it is written"] = seed.reveal().encode()
        texts[f"seed {number}, in hexadecimal"] = raw.hex().encode()
        token = tokens[number].reveal()
        texts[f"server token {number}"] = token.encode()
        texts[f"server token {number}, packed"] = uuid.UUID(token).bytes
        texts[f"what CA {number} derives from"] = PKI.derive(seed, "ca", 48)
        ca = int.from_bytes(PKI.derive(seed, "ca", 48), "big") % (ORDER - 1) + 1
        texts[f"key of CA {number}"] = ca.to_bytes(32, "big")
    return texts


def test_a_workers_user_data_has_nothing_that_is_only_for_servers(
    cluster_secrets: ServerSecrets,
) -> None:
    shared = cluster(security=None)

    def carried(role: Role) -> set[str]:
        text = user_data.render(
            shared, role, user_data.secrets_text(shared, role, cluster_secrets, PKI, NOW)
        )
        everything = list(decoded(text))
        for wrapped in list(everything):  # base64 of base64
            everything += decoded(wrapped.decode("latin-1"))
        return {
            name
            for name, value in only_for_servers(cluster_secrets).items()
            if any(value in readable for readable in everything)
        }

    assert carried("worker") == set()
    assert {"seed 0", "seed 0, as it is written"} <= carried("server"), "it would be seen"


@pytest.mark.parametrize("role", ["server", "worker"])
def test_a_secured_cluster_needs_secrets_and_another_has_no_use_for_them(role: Role) -> None:
    with pytest.raises(UsageError, match=r"`nodeagent secrets new secrets\.json` .*`security: off"):
        user_data.render(cluster(security=None), role, None)
    with pytest.raises(UsageError, match="`security: off`, so --secrets has no use"):
        user_data.render(cluster(), role, Secret("{}"))


@pytest.mark.parametrize("role", ["server", "worker"])
def test_the_examples_are_what_would_be_made_now(role: Role) -> None:
    committed = (PROJECT / f"cloud-init/{role}.example.yaml").read_text("utf-8")
    assert committed == render_examples.example(role), "run `make examples`"


@pytest.mark.parametrize("role", ["server", "worker"])
def test_the_examples_hold_no_keys_and_no_machine_takes_them(role: Role) -> None:
    staged = files_of((PROJECT / f"cloud-init/{role}.example.yaml").read_text("utf-8"))
    content = staged[f"{STAGE}/secrets.json"]["content"]
    assert content.startswith("NO KEYS HERE")
    with pytest.raises(SpecError, match="is not JSON"):
        spec_cluster_secrets.parse(content, "secrets.json", role, PKI)


@pytest.mark.parametrize("role", ["server", "worker"])
def test_cloud_init_itself_finds_the_user_data_valid(role: Role, tmp_path: Path) -> None:
    programs.need("cloud-init", package="cloud-init")
    path = tmp_path / "user-data"
    shared = cluster(Agent(package="nodeagent"), security=None)
    text = user_data.secrets_text(shared, role, spec_cluster_secrets.new(PKI, NOW), PKI, NOW)
    path.write_text(user_data.render(shared, role, text))
    checked = subprocess.run(
        ["cloud-init", "schema", "--config-file", str(path)],
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert checked.returncode == 0, checked.stdout + checked.stderr
