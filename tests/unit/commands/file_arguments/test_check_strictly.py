"""What was copied from an example and not filled in is named before a machine is made with it."""

from __future__ import annotations

import hashlib
import shutil
from pathlib import Path

import pytest

from nodeagent import cli
from nodeagent.laptop import user_data as laptop_user_data
from nodeagent.spec import spec
from tests.unit.machine.backup.test_file_format import SAMPLE_BACKUPS, sample_backup

GOOD = "cluster: demo\nservers: 3\naddress: 10.10.0.0/16\njoin: [10.10.0.11]\n"


def validate(tmp_path: Path, text: str, *options: str) -> int:
    file = tmp_path / "cluster.yaml"
    file.write_text(text)
    return cli.main(["validate", "--cluster-file", *options, str(file)])


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (GOOD.replace("10.10.0.11", "servers.example.com"), "join: servers.example.com is a pl"),
        (GOOD + "agent: {url: 'https://example.org/x.pyz'}\n", "agent.url: https://example.org/x"),
        (GOOD + f"agent: {{url: /srv/x, sha256: {'0' * 64}}}\n", "agent.sha256: is a placeholder"),
        (GOOD + f"consul: {{sha256: {'0' * 64}}}\n", "consul.sha256: is a placeholder (leave it"),
    ],
    ids=["join", "url", "digest", "image"],
)
def test_a_placeholder_is_refused(
    tmp_path: Path, text: str, expected: str, capfd: pytest.CaptureFixture[str]
) -> None:
    assert validate(tmp_path, text) == 78
    assert expected in capfd.readouterr().err


def test_names_that_only_resemble_placeholders_are_accepted(tmp_path: Path) -> None:
    assert validate(tmp_path, GOOD.replace("10.10.0.11", "my-example.com")) == 0


def test_what_a_file_names_can_be_tried(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    program = tmp_path / "x.pyz"
    program.write_text("a release")
    digest = hashlib.sha256(b"a release").hexdigest()
    text = f"{GOOD}agent: {{url: {program}, sha256: {{}}}}\n"
    assert validate(tmp_path, text.replace("{}", digest), "--try") == 0
    assert validate(tmp_path, text.replace("{}", "1" * 64), "--try") == 78
    assert f"{program} is {digest}" in capfd.readouterr().err
    assert validate(tmp_path, text.replace("x.pyz", "y.pyz").replace("{}", digest), "--try") == 6


def test_user_data_for_both_roles_takes_one_call(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("cluster.yaml").write_text(GOOD)
    assert cli.main(["user-data", "cluster.yaml"]) == 0
    keys = Path("secrets.json").read_text()
    assert cli.main(["user-data", "cluster.yaml"]) == 0
    assert Path("secrets.json").read_text() == keys, "they are made once"
    for name in ("secrets.json", "server.yaml", "worker.yaml"):
        assert Path(name).stat().st_mode & 0o077 == 0
    Path("worker.yaml").write_text("mine: yes\n")
    assert cli.main(["user-data", "cluster.yaml"]) == 3
    assert "worker.yaml exists, and is not user-data" in capfd.readouterr().err
    assert Path("worker.yaml").read_text() == "mine: yes\n"


def consul_image_in(user_data: str) -> str:
    return spec.parse(laptop_user_data.parse_files(user_data)[0].text, "", spec.Spec).consul.image


@pytest.mark.parametrize(
    ("earlier", "now", "image"),
    [
        pytest.param("1.22", GOOD, "1.22", id="a-cluster-of-0.2.0"),
        pytest.param("1.21", GOOD, "1.21", id="a-cluster-of-0.1.0-whose-spec-names-none"),
        pytest.param("1.22", GOOD + "consul: {image: 'hashicorp/consul:2.1'}", "2.1", id="named"),
        pytest.param("1.22", GOOD.replace("demo", "other"), "2.1.1", id="another-cluster"),
    ],
)
def test_a_newer_default_brings_no_newer_consul_into_a_cluster(
    earlier: str,
    now: str,
    image: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("cluster.yaml").write_text(f"{GOOD}consul: {{image: 'hashicorp/consul:{earlier}'}}")
    assert cli.main(["user-data", "cluster.yaml"]) == 0
    Path("cluster.yaml").write_text(now)
    capfd.readouterr()

    Path("elsewhere").mkdir()
    monkeypatch.chdir("elsewhere")
    argv = ["user-data", "--role", "worker", "--secrets", "../secrets.json", "../cluster.yaml"]
    assert cli.main(argv) == 0
    assert consul_image_in(capfd.readouterr().out) == f"hashicorp/consul:{image}"

    monkeypatch.chdir(tmp_path)
    assert cli.main(["user-data", "cluster.yaml"]) == 0
    assert consul_image_in(Path("server.yaml").read_text()) == f"hashicorp/consul:{image}"


def test_keys_without_earlier_user_data_may_be_of_a_cluster_with_an_older_consul(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("cluster.yaml").write_text(GOOD)
    assert cli.main(["user-data", "cluster.yaml"]) == 0
    assert "consul.image" not in capfd.readouterr().err
    Path("server.yaml").unlink()
    Path("worker.yaml").unlink()
    assert cli.main(["user-data", "cluster.yaml"]) == 0
    assert "so these machines get hashicorp/consul:2.1.1" in capfd.readouterr().err


def test_a_restore_gets_the_consul_that_wrote_the_backup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    saved = sample_backup().manifest
    assert saved.consul == "1.8.7"
    shutil.copy(SAMPLE_BACKUPS / "secrets.json", "secrets.json")
    Path("secrets.json").chmod(0o600)
    Path("cluster.yaml").write_text(GOOD.replace("demo", saved.cluster))
    assert (
        cli.main(
            ["user-data", "cluster.yaml", "--restore", str(SAMPLE_BACKUPS / "format-1.backup")]
        )
        == 0
    )
    assert consul_image_in(Path("server.yaml").read_text()) == "hashicorp/consul:1.8"


def test_the_first_server_needs_nobodys_address(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("cluster.yaml").write_text(GOOD.replace("join: [10.10.0.11]\n", ""))
    assert cli.main(["user-data", "cluster.yaml"]) == 0
    assert "so this is for the first server alone" in capfd.readouterr().err
    assert sorted(path.name for path in tmp_path.iterdir()) == [
        ".dockerignore",
        ".gitignore",
        *("cluster.yaml", "secrets.json", "server.yaml"),
    ]


@pytest.mark.parametrize(
    ("agent", "is_said"),
    [
        pytest.param("", True, id="for-an-image"),
        pytest.param("agent: {package: nodeagent}", False, id="by-pip"),
        pytest.param(f"agent: {{sha256: {'ab' * 32}}}", False, id="from-the-servers"),
    ],
)
def test_user_data_that_brings_no_program_says_so(
    agent: str, tmp_path: Path, capfd: pytest.CaptureFixture[str], *, is_said: bool
) -> None:
    file = tmp_path / "cluster.yaml"
    keys = "cluster: demo\nservers: 1\naddress: eth1\njoin: [10.10.0.11]\nsecurity: off\n"
    file.write_text(f"{keys}ports: {{cluster: open}}\n{agent}")
    assert cli.main(["user-data", "--role", "server", str(file)]) == 0
    said = capfd.readouterr()
    assert said.out.startswith("#cloud-config\n")
    assert ("has no `agent`, so this installs no nodeagent" in said.err) == is_said
