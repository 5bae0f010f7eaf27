"""`validate` for a list of machines, a cluster file without `--cluster`, and a directory."""

from __future__ import annotations

import io
import json
from pathlib import Path

import pytest

from nodeagent.cli import main
from nodeagent.core.errors import Exit

Out = pytest.CaptureFixture[str]
CLUSTER = "cluster: demo\nservers: 3\naddress: eth1\n"
PARTIAL = "ports:\n  public: [80, 443]\n"
LIST = "server1 me@192.0.2.1 10.0.0.1\nserver2 192.0.2.2\n"


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def write(files: dict[str, str]) -> None:
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def test_a_list_is_shown_with_its_warning(capfd: Out) -> None:
    write({"list": LIST})
    assert main(["validate", "--machines", "list"]) == Exit.OK
    printed = capfd.readouterr()
    assert printed.out == (
        "NAME     LOGIN         ADDRESS    ROLE\n"
        "server1  me@192.0.2.1  10.0.0.1   server\n"
        "server2  192.0.2.2     192.0.2.2  server\n"
    )
    assert printed.err.startswith("2 servers survive no more failures than 1")


@pytest.mark.parametrize("encoding", ["utf-16", "cp1252"])
def test_a_list_can_be_shown_as_json(encoding: str, capfd: Out) -> None:
    Path("list").write_text("name,ip,note\na,192.0.2.1,Zürich", encoding)
    assert main(["validate", "--machines", "list", "--servers", "a", "--json"]) == Exit.OK
    machine = {"name": "a", "login": "192.0.2.1", "address": "192.0.2.1", "role": "server"}
    assert json.loads(capfd.readouterr().out) == {"machines": [machine]}


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        ("--machines list", "not clear whether webserver"),
        ("--machines none", "none cannot be read"),
        ("--machines list node.yaml", "leave out FILE"),
        ("list --servers a", "--machines FILE"),
    ],
)
def test_what_bootstrap_would_refuse_exits_with_2(arguments: str, cause: str, capfd: Out) -> None:
    write({"list": "webserver 192.0.2.1\ndb 192.0.2.2"})
    assert main(["validate", *arguments.split()]) == Exit.USAGE
    assert cause in capfd.readouterr().err


@pytest.mark.parametrize(
    ("name", "text", "exit_code", "expected"),
    [
        ("mine.yaml", CLUSTER, 0, ["mine.yaml: valid as a cluster file"]),
        ("mine.yaml", CLUSTER + "balanse: 1", 78, [":4: balanse"]),
        ("mine.yaml", CLUSTER + "role: boss", 78, [":4: role: found 'boss'"]),
        ("node.yaml", CLUSTER, 78, ["role: is missing"]),
        ("-", CLUSTER, 78, ["role: is missing", "add --cluster"]),
        (
            "demo/cluster.yaml",
            PARTIAL + "updates: {reboot: never}",
            78,
            [":3: updates: needs", "servers, address: bootstrap adds"],
        ),
    ],
    ids=["valid", "a-mistake", "a-wrong-role", "a-spec", "piped", "partial"],
)
def test_a_file_without_a_role_is_judged_by_its_name(
    name: str,
    text: str,
    exit_code: int,
    expected: list[str],
    monkeypatch: pytest.MonkeyPatch,
    capfd: Out,
) -> None:
    write({name: text})
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(text.encode())))
    assert main(["validate", name]) == exit_code
    lines = "".join(capfd.readouterr()).splitlines()
    for line, part in zip(lines, expected, strict=True):
        assert part in line


def test_the_advice_for_a_partial_file_finds_it_valid(capfd: Out) -> None:
    write({"demo/cluster.yaml": PARTIAL})
    assert main(["validate", "--cluster-file", "demo/cluster.yaml"]) == Exit.BAD_SPEC
    command = capfd.readouterr().err.rpartition(": nodeagent ")[2].strip(")\n")
    assert main(command.split()) == Exit.OK
    assert capfd.readouterr().out == "demo/cluster.yaml: valid\n"
    assert main([*command.split(), "--json"]) == Exit.OK
    assert json.loads(capfd.readouterr().out)["settings"].keys() == {"consul", "ports"}


def test_a_nodes_file_may_rely_on_the_clusters(capfd: Out) -> None:
    own = "updates: {reboot: never}"
    write({"cluster.yaml": "updates: {window: never}", "machines.txt": "server1 192.0.2.1"})
    write({"nodes/server1.yaml": own, "nodes/gone.yaml": own})
    assert main(["validate", "."]) == Exit.OK
    printed = capfd.readouterr()
    assert printed.out.count(": valid\n") == 4
    assert printed.err.startswith("nodes/gone.yaml matches no machine")


def test_the_mistakes_in_all_files_of_a_directory_are_listed(capfd: Out) -> None:
    write({"cluster.yaml": "\nbalanse: true", "machines.txt": "server1 192.0.2.311"})
    write({"nodes/server1.yaml": "# mine\nconsul: {imag: x}"})
    assert main(["validate", "."]) == Exit.BAD_SPEC
    lines = capfd.readouterr().err.splitlines()
    expected = ["cluster.yaml:2: balanse", "machines.txt: line 1", "server1.yaml:2: consul.imag"]
    for line, part in zip(lines, expected, strict=True):
        assert part in line


def test_a_directory_without_these_files_is_not_valid(capfd: Out) -> None:
    assert main(["validate", "."]) == Exit.BAD_SPEC
    assert "without cluster.yaml or machines.txt" in capfd.readouterr().err


@pytest.mark.parametrize(
    ("domain", "is_warned"),
    [
        ("example.com", True),
        ("example.co.uk", True),
        ("consul.example.com", False),
        ("demo.internal", False),
        ("cluster", False),
    ],
)
def test_a_public_domain_is_valid_with_a_warning(domain: str, is_warned: bool, capfd: Out) -> None:
    write({"cluster.yaml": f"{CLUSTER}domain: {domain}\n"})
    assert main(["validate", "cluster.yaml"]) == Exit.OK
    assert capfd.readouterr().err.startswith("cluster.yaml:4: domain: ") == is_warned


@pytest.mark.parametrize(
    ("address", "corrected"),
    [
        ("https://s3.example.com/bucket", "s3:https://s3.example.com/bucket"),
        ("https://bucket.s3.example.com", "s3:https://ENDPOINT/BUCKET"),
        ("https://me:hunter2@example.com/x", "s3:https://[redacted]@example.com/x"),
        ("s3://bucket/demo", "s3:https://ENDPOINT/bucket/demo"),
        ("s3://s3.example.com/bucket", None),
        ("s3:https://s3.example.com/bucket", None),
    ],
)
def test_a_providers_url_as_the_repository_is_valid_with_one_warning(
    address: str, corrected: str | None, capfd: Out
) -> None:
    write({"cluster.yaml": f"backups:\n  volumes:\n    repository: {address}\n"})
    write({"machines.txt": "server1 192.0.2.1", "nodes/server1.yaml": "labels: {disk: ssd}"})
    assert main(["validate", "."]) == Exit.OK
    warnings = [line for line in capfd.readouterr().err.splitlines() if "repository" in line]
    assert len(warnings) == (1 if corrected else 0)
    for warning in warnings:
        assert warning.startswith("cluster.yaml:3: backups.volumes.repository: ")
        assert f"`repository: {corrected}`" in warning


@pytest.mark.parametrize("host", ["2001:db8::1", "vps.example.com"])
def test_a_cluster_address_that_is_not_ipv4_gets_a_warning(host: str, capfd: Out) -> None:
    write({"demo/machines.txt": f"server1 {host}\nworker1 b.example.com 10.0.0.2\n"})
    for words in (["--machines", "demo/machines.txt"], ["demo"]):
        assert main(["validate", *words]) == Exit.OK
        warning = capfd.readouterr().err
        assert "no IPv4 address for the cluster's network" in warning
        assert f"server1 ({host})" in warning
        assert "worker1" not in warning
    write({"demo/cluster.yaml": "address: eth1\n"})
    assert main(["validate", "demo"]) == Exit.OK
    assert capfd.readouterr().err == ""
