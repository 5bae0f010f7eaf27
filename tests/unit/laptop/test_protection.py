"""`user-data` and `push` keep ports closed and public traffic encrypted, or else refuse."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from nodeagent import cli
from nodeagent.core.errors import Exit, RefusedError, UsageError
from nodeagent.laptop import protection
from nodeagent.laptop.directory import key_files
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.machine.linux.files import LocalFiles
from nodeagent.spec.keys import Network
from nodeagent.spec.spec import Spec
from tests.unit.fakes import PKI, FakeClock
from tests.unit.laptop.nodes import Laptop

PRIVATE = "address: 10.0.0.0/16\njoin: [10.0.0.1]\n"
PUBLIC = "address: auto:public\njoin: [servers.lab]\n"
BACKUPS = Path(__file__).parents[2] / "data/backups"


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def generate(keys: str, *options: str) -> int:
    Path("cluster.yaml").write_text(f"cluster: demo\nservers: 1\n{keys}")
    return cli.main(["user-data", "cluster.yaml", *options])


def written() -> Spec:
    (server, _), (worker, _) = key_files.earlier_user_data([Path()], LocalFiles())
    assert (server.ports, server.network) == (worker.ports, worker.network)
    return server


def settings() -> tuple[str | None, str | None]:
    return written().ports.cluster, written().network.encryption


def an_earlier_cluster(keys: str) -> None:
    """Leave the user-data of a cluster that has neither setting, as 0.6.0 wrote it."""
    assert generate(keys) == Exit.OK
    cluster = replace(protection.with_cluster_ports(written(), None), network=Network())
    files, clock = LocalFiles(), FakeClock()
    secrets = key_files.load_or_create_keys(Path("secrets.json"), files, PKI, clock)
    key_files.write_user_data(cluster, Path(), secrets, PKI, files, clock.now())


@pytest.mark.parametrize(
    ("keys", "wanted"),
    [
        (PRIVATE, ("closed", None)),
        ("address: metadata:private\njoin: [servers.lab]", ("closed", None)),
        ("address: eth1\njoin: [10.0.0.1]", ("closed", None)),
        (PUBLIC, ("closed", "wireguard")),
        ("address: 192.0.2.0/24\njoin: [servers.lab]", ("closed", "wireguard")),
        ("address: eth0\njoin: [192.0.2.1]", ("closed", "wireguard")),
        ("address: eth0\njoin: [servers.lab]", ("closed", "wireguard")),
        (f"{PUBLIC}ports: {{cluster: open}}\nnetwork: {{encryption: off}}", ("open", "off")),
    ],
)
def test_a_new_cluster_is_protected(keys: str, wanted: tuple[str, str | None]) -> None:
    for _ in range(2):  # the second call finds the files of the first
        assert generate(keys) == Exit.OK
        assert settings() == wanted
        assert written().network.fit_mtu == (wanted[1] == "wireguard")


@pytest.mark.parametrize(
    ("keys", "section", "key", "value"),
    [
        (f"{PRIVATE}security: off\n", "ports", "cluster", "open"),
        ("address: 10.0.0.0/8\njoin: [provider=aws tag_key=a]\n", "ports", "cluster", "open"),
        (f"{PUBLIC}swarm: {{mode: classic}}\n", "network", "encryption", "off"),
    ],
)
def test_what_cannot_be_protected_is_refused_until_the_owner_chooses(
    keys: str, section: str, key: str, value: str, capfd: pytest.CaptureFixture[str]
) -> None:
    assert generate(keys) == Exit.BLOCKED
    message = " ".join(capfd.readouterr().err.split())
    assert f"set {section}.{key} to {value} in cluster.yaml" in message
    assert [path.name for path in Path().iterdir()] == ["cluster.yaml"]
    assert generate(f"{keys}{section}: {{{key}: {value}}}") == Exit.OK


def test_a_running_cluster_keeps_its_open_ports_and_new_keys_do_not() -> None:
    an_earlier_cluster(PRIVATE)
    assert generate(PRIVATE) == Exit.OK
    assert settings() == (None, None)
    Path("secrets.json").unlink()
    assert generate(PRIVATE) == Exit.OK
    assert settings() == ("closed", None)


def test_a_running_cluster_gets_no_more_machines_that_send_plain_text_in_public() -> None:
    an_earlier_cluster(PUBLIC)
    assert generate(PUBLIC) == Exit.BLOCKED
    assert generate(f"{PUBLIC}network: {{encryption: off}}") == Exit.OK


@pytest.mark.parametrize(("keys", "encryption"), [(PRIVATE, None), (PUBLIC, "wireguard")])
def test_a_restored_cluster_keeps_its_ports_and_encrypts_in_public(
    keys: str, encryption: str | None
) -> None:
    shutil.copyfile(BACKUPS / "secrets.json", "secrets.json")
    Path("secrets.json").chmod(0o600)
    assert generate(keys, "--restore", str(BACKUPS / "format-1.backup")) == Exit.OK
    assert settings() == (None, encryption)
    assert not written().network.fit_mtu


def test_a_push_turns_public_encryption_off_only_if_the_file_says_so() -> None:
    laptop = Laptop(("alder",), is_secured=True)
    laptop["alder"].address = "192.0.2.1"
    laptop.edit("machines.txt", "10.0.0.1", "192.0.2.1")
    laptop.write("network: {encryption: wireguard}\n")
    laptop.push()
    laptop.write("")
    with pytest.raises(RefusedError, match=r"would leave 192\.0\.2\.1 unencrypted"):
        laptop.push()
    assert laptop["alder"].settings["network"] == {"encryption": "wireguard"}
    laptop.write("network: {encryption: off}\n")
    laptop.push()
    assert laptop["alder"].settings["network"] != {"encryption": "wireguard"}


def test_later_user_data_keeps_the_source_of_docker(capfd: pytest.CaptureFixture[str]) -> None:
    def sources(keys: str) -> set[str]:
        assert generate(keys) == Exit.OK
        return {source for _, source in key_files.earlier_user_data([Path()], LocalFiles())}

    assert sources(PRIVATE) == {"docker"}
    assert sources(f"engine: {{packages: distribution}}\n{PRIVATE}") == {"distribution"}
    assert sources(PRIVATE) == {"distribution"}
    assert "engine.packages" not in capfd.readouterr().err
    for role in ("server", "worker"):
        Path(f"{role}.yaml").unlink()
    assert sources(PRIVATE) == {"docker"}
    assert "for a running cluster with docker.io, set it to distribution" in capfd.readouterr().err


# -- Published ports


@pytest.mark.parametrize(
    ("keys", "public"),
    [("", ("80", "443")), ("ports: {public: []}", ()), ("ports: {cluster: open}", None)],
)
def test_a_new_cluster_has_only_two_public_ports(keys: str, public: object) -> None:
    assert generate(PRIVATE + keys) == Exit.OK
    assert written().ports.public == public
    assert generate(PRIVATE) == Exit.OK
    assert written().ports.public == public, "its next user-data"


@pytest.mark.parametrize(
    ("keys", "public"), [("", "[80, 443, 53/udp]"), ("ports:\n  public: [25]\n", "[25, 53/udp]")]
)
def test_a_port_is_made_public_once_and_the_comments_stay(keys: str, public: str) -> None:
    file, said = Path("cluster.yaml"), []
    file.write_text(f"# Mine.\ncluster: demo\nservers: 1\n{PRIVATE}{keys}")
    directory = ClusterDirectory(Path(), LocalFiles())
    for _ in range(2):
        protection.make_public(directory, ["53/udp"], said.append)
    with pytest.raises(UsageError, match="not 80,443"):
        protection.make_public(directory, ["8080", "80,443"], said.append)
    assert said == [f"cluster.yaml: ports.public is now {public}"]
    assert file.read_text().startswith("# Mine.\n")
    assert f"[{', '.join(directory.cluster_yaml().parse({}).ports.public)}]" == public
