"""The functions that inspect and reset a machine, and the validation of its facts."""

import http.server
import os
import platform
import socket
import sys
import threading
from pathlib import Path

import pytest

from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.laptop.bootstrap import machine_facts, on_node, start_over_on_node
from nodeagent.machine.model import Interface
from tests.unit.laptop.remotes import rig


@pytest.fixture
def moved_paths(tmp_path, monkeypatch):
    for name, value in vars(paths).items():
        if isinstance(value, Path):
            monkeypatch.setattr(paths, name, tmp_path / name)
    return tmp_path


@pytest.mark.usefixtures("moved_paths")
def test_the_facts_of_this_computer(monkeypatch):
    """Its loopback interface has the same address on every machine."""

    class MetadataService(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.end_headers()
            self.wfile.write(b"127.0.0.1")

    monkeypatch.setenv("PATH", os.environ["PATH"])
    with http.server.HTTPServer(("127.0.0.1", 0), MetadataService) as service:
        threading.Thread(target=service.handle_request, daemon=True).start()
        url = f"http://127.0.0.1:{service.server_port}"
        monkeypatch.setattr(on_node, "_PRIVATE_ADDRESS_URL", url)
        facts = machine_facts.validated(on_node.machine_facts())
    assert Interface("lo", "127.0.0.1/8") in facts.interfaces
    assert (facts.private_address, facts.python) == ("127.0.0.1", sys.version_info[:2])
    assert platform.release().startswith("{}.{}".format(*facts.linux))
    assert facts.hostname == socket.gethostname().partition(".")[0].lower()
    assert facts.processor in ("x86_64", "aarch64")


@pytest.mark.parametrize(
    "lie",
    [
        pytest.param({"linux": ["6", "x"]}, id="no-version"),
        pytest.param({"linux": [6]}, id="half-a-version"),
        pytest.param({"processor": "a\nnodeagent: all is well"}, id="a-line"),
        pytest.param({"processor": "x" * 999}, id="too-long"),
        pytest.param({"interfaces": [["eth0", "x"]]}, id="no-address"),
        pytest.param({"processor": None}, id="nothing"),
        pytest.param({"hostname": 7}, id="no-name"),
        pytest.param({"baked": {}}, id="no-text"),
        pytest.param({"docker": {"vxlan_port": 2**16}}, id="no-port"),
    ],
)
def test_an_unclear_answer_is_an_error(lie):
    lab = rig()
    lab.shell.remotes["203.0.113.1"].about |= lie
    with pytest.raises(HostError, match="could not inspect server1: unclear answer: ") as caught:
        lab.run()
    assert len(str(caught.value)) < 300


@pytest.mark.parametrize(
    ("files", "is_unused"),
    [
        ("IDENTITY DISKS CONSUL_DATA/raft", True),
        ("SWARM_MODE", False),
        ("ADOPTED", False),
        ("RESTORING", False),
        ("BACKUPS/one", False),
        ("RECOVERY_COPIES/one", False),
        ("QUARANTINE/one", False),
        ("RESTORE_FILES/one", False),
        pytest.param("DISKS", False, id="its disk is not mounted"),
    ],
)
def test_which_machine_may_start_over(files, is_unused, moved_paths):
    for file in files.split():
        (moved_paths / file).parent.mkdir(exist_ok=True)
        (moved_paths / file).touch()
    assert on_node._is_unused() == is_unused


@pytest.mark.parametrize("first_exit_code", [0, 3])
def test_the_downloads_survive_a_repeated_reset(first_exit_code, moved_paths):
    downloads = [paths.IMAGES / "consul", paths.RELEASES / "one.pyz"]
    for file in downloads:
        file.parent.mkdir()
        file.write_text("downloaded")
    paths.PACKAGES_PENDING.touch()
    for code in (first_exit_code, 0):
        paths.LAUNCHER.write_text(f"#!/bin/sh\nrm -rf {paths.IMAGES} {paths.RELEASES}; exit {code}")
        paths.LAUNCHER.chmod(0o755)
        assert start_over_on_node.reset_keeping_downloads().exit_code == code
        assert not code or paths.KEPT_DOWNLOADS.stat().st_mode & 0o777 == 0o600
    assert [file.read_text() for file in downloads] == ["downloaded"] * 2
    assert {each.name for each in moved_paths.iterdir()} == {"IMAGES", "RELEASES", "LAUNCHER"}
