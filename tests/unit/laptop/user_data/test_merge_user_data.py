"""The owner's own user-data is merged with nothing lost, or refused with the cause."""

from __future__ import annotations

import functools
import subprocess
from pathlib import Path

import pytest
import yaml

from nodeagent import cli
from nodeagent.core import paths
from nodeagent.core.errors import NodeagentError
from nodeagent.laptop import user_data
from nodeagent.spec.keys import Cluster

OWN = """\
#cloud-config
packages: [fail2ban]
write_files:
- path: /etc/ssh/sshd_config.d/own.conf
  content: PasswordAuthentication no
"""
SCRIPT = "#!/bin/sh\nufw --force enable\n"
TEMPLATE = (
    "## template: jinja\n#cloud-config\nwrite_files:\n- path: /a\n  content: {{ v1.region }}\n"
)


@functools.cache
def ours() -> str:
    cluster = Cluster(cluster="c" * 40, servers=1, address="eth1", security="off")
    return user_data.render(cluster, "server", None)


@functools.cache
def merge(own: str) -> str:
    return user_data.merge_cloud_config(ours(), own, "own.yaml")


@pytest.mark.parametrize(
    "own", [f"\ufeff{OWN}".replace("\n", "\r\n"), SCRIPT], ids=["from-windows", "script"]
)
def test_our_files_are_found_again(own: str) -> None:
    merged = merge(own)
    assert user_data.GENERATED_MARKER in merged[:200]
    *files, script = user_data.parse_files(merged)
    *our_files, our_script = user_data.parse_files(ours())
    assert files == our_files
    assert script.text.replace(user_data.WAIT_FOR_LAST_SCRIPT, "") == our_script.text


@pytest.mark.parametrize(
    ("own", "cause"),
    [
        ("", "own.yaml: does not begin with #cloud-config"),
        ("packages: [git]\n", "make #cloud-config its first line"),
        ("Content-Type: multipart/mixed\n", "has several parts"),
        ("#cloud-config\n# made by `nodeagent user-data`\n", "that nodeagent has written"),
        ("#!/bin/sh\necho \udce9\n", "is not UTF-8"),
        ("#cloud-config\n- git\n", "holds no mapping"),
        ("#cloud-config\na: b: c\n", "own.yaml:2: is not YAML"),
        ("#cloud-config\nexpires: 2030-13-45\n", "a date that does not exist"),
        ("#cloud-config\nruncmd: [a]\nruncmd: [b]\n", "own.yaml:3: 'runcmd' is given twice"),
        ("#cloud-config\nbootcmd: ls\n", "own.yaml:2: bootcmd: has to be a list"),
        ("#cloud-config\nwrite_files: [a]\n", "an entry without a path"),
        (
            "#cloud-config\nwrite_files: [{path: /opt//nodeagent/user-data/node.yaml}]\n",
            "own.yaml:2: write_files: has '/opt//nodeagent/user-data/node.yaml', where nodeagent",
        ),
        (TEMPLATE.replace("/a", str(paths.CLOUD_INIT_SCRIPT)), "where nodeagent writes"),
        (
            "#cloud-config\ncloud_final_modules: [[scripts-user, always]]\n",
            "one that lacks scripts_per_boot (add",
        ),
        pytest.param(f"{OWN}x: {'x' * 55_000}", "at most; make own.yaml shorter", id="too-long"),
    ],
)
def test_what_cannot_be_merged_has_its_cause(own: str, cause: str) -> None:
    with pytest.raises(NodeagentError) as caught:
        merge(own)
    assert cause in str(caught.value)


@pytest.mark.parametrize(
    ("events", "output"),
    [
        pytest.param("per-boot own last", "own installed", id="first-boot"),
        pytest.param("per-boot per-boot own last", "own installed", id="reboot-for-packages"),
        pytest.param("per-boot own per-boot", "own installed", id="reboot-cuts-off-runcmd"),
        pytest.param("per-boot own reboot last", "own", id="not-while-shutting-down"),
        pytest.param("per-boot last own last", "installed own", id="called-by-the-owner"),
    ],
)
def test_merged_user_data_installs_once_and_after_the_owners_commands(
    events: str, output: str, tmp_path: Path
) -> None:
    """So `install` finds the ufw that they enable, and opens it."""
    per_boot, last = tmp_path / "per-boot", tmp_path / "last"
    semaphore, state = tmp_path / "semaphore", tmp_path / "state"
    scripts = {
        per_boot: f"{user_data.WAIT_FOR_LAST_SCRIPT}echo installed; rm {per_boot}\n",
        last: user_data.LAST_SCRIPT,
    }
    replacements = {
        str(paths.CLOUD_INIT_SCRIPT): str(per_boot),
        user_data.LAST_SCRIPT_PATH: str(last),
        user_data.SCRIPTS_USER_SEMAPHORE: str(semaphore),
        "systemctl is-system-running": f"cat {state}",
        "exec sync": "exit",
    }
    for path, script in scripts.items():
        path.write_text(functools.reduce(lambda a, b: a.replace(*b), replacements.items(), script))
    commands = {
        "per-boot": f"sh {per_boot}",
        "own": f"touch {semaphore}; echo own",
        "reboot": f"echo stopping >{state}",
        "last": f"sh {last}",
    }
    boot = "\n".join(commands[event] for event in events.split())
    result = subprocess.run(["sh", "-c", boot], capture_output=True, text=True, timeout=30)
    assert result.stdout.split() == output.split()


def test_the_verb_merges_into_files_and_into_its_output(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("cluster.yaml").write_text("cluster: demo\nservers: 1\naddress: eth1\n")
    command = ["user-data", "cluster.yaml", "--merge", "own.yaml"]
    assert cli.main(command) == 78
    assert "own.yaml: cannot be read" in capfd.readouterr().err
    assert not Path("secrets.json").exists()

    Path("own.yaml").write_text(OWN)
    assert cli.main(command) == 0
    merged = yaml.safe_load(Path("server.yaml").read_text())
    assert merged["packages"] == ["fail2ban"]
    assert merged["write_files"][-1] == yaml.safe_load(OWN)["write_files"][0]
    capfd.readouterr()
    assert cli.main([*command, "--role", "manager", "--secrets", "secrets.json"]) == 0
    assert capfd.readouterr().out == Path("server.yaml").read_text()
