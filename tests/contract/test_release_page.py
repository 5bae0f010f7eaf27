"""What `make dist` puts beside the programs, and install.sh as users run it.

The programs are stand-ins that note how they were called. tests/lab has install.sh with real ones.
"""

from __future__ import annotations

import os
import platform
import subprocess
import sys
import zipfile
from dataclasses import dataclass
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path

import pytest

from nodeagent import __version__
from nodeagent.core import paths
from nodeagent.machine.release.release_file import VERSION_MODULE
from tests import programs
from tests.servers import serving
from tools import build_release, release_page

HERE = platform.machine()
NAME = f"nodeagent-{__version__}-{HERE}.pyz"
MAIN = """
import os, sys
print(*sys.argv[1:], file=open(os.environ["CALLS"], "a"))
if sys.argv[1] == os.environ.get("FAILS"):
    sys.exit("nodeagent: it cannot")
"""


def build(dist: Path, *machines: str, name: str = "one", version: str = __version__) -> None:
    """Bring `dist` up to a build of this name."""
    made = dist.with_name("made")
    made.mkdir(exist_ok=True)
    (made / f"nodeagent-{version}-py3-none-any.whl").write_text(name)
    for machine in machines:
        with zipfile.ZipFile(made / f"nodeagent-{version}-{machine}.pyz", "w") as archive:
            archive.writestr("__main__.py", f"# {machine}{MAIN}")
            module = f'__version__ = "{version}"\n__build__ = "{name}"\n'
            archive.writestr(VERSION_MODULE, module)
    build_release.publish(made, version, dist)


@dataclass
class Computer:
    """A release in `dist`, and a directory `bin` with an earlier nodeagent."""

    top: Path

    def __post_init__(self) -> None:
        self.dist = self.top / "dist"
        self.command = self.top / "my bin/nodeagent"
        self.calls = self.top / "calls"
        build(self.dist, HERE)
        self.command.parent.mkdir()
        self.command.write_text("earlier")
        (self.top / "tools").mkdir()
        (self.top / "tools/python3").symlink_to(sys.executable)

    def replace_tool(self, name: str, script: str) -> None:
        tool = self.top / "tools" / name
        tool.unlink(missing_ok=True)
        tool.write_text(f"#!/bin/sh\n{script}\n")
        tool.chmod(0o755)

    def type(self, line: str = "", **variables: str) -> subprocess.CompletedProcess[str]:
        """Run the install line, without sudo."""
        environment = {
            "PATH": f"{self.top}/tools:/usr/bin:/bin",
            "NODEAGENT_BIN": str(self.command.parent),
            "CALLS": str(self.calls),
            "release": self.dist.as_uri(),
        }
        words = ["sh", "-c", line or release_page.INSTALL_LINE.replace("sudo ", "")]
        return subprocess.run(
            words, env=environment | variables, capture_output=True, text=True, timeout=120
        )

    def refusal(self, line: str = "", **variables: str) -> str:
        """Return the one message that it ends with, with nothing changed and nothing left."""
        said = self.type(line, **variables)
        assert (said.returncode, said.stdout) == (1, "")
        [message] = said.stderr.splitlines()
        assert os.listdir(self.command.parent) == ["nodeagent"]
        assert self.command.read_text() == "earlier"
        return message.removeprefix("nodeagent was not installed: ")


@pytest.fixture
def computer(tmp_path: Path) -> Computer:
    programs.need("curl", package="curl")
    return Computer(tmp_path)


def test_the_line_installs_the_program_for_this_processor(computer: Computer) -> None:
    build(computer.dist, "a-first", "z-last")
    with computer.command.open() as running:
        said = computer.type()
        assert running.read() == "earlier", "a new file takes the name"
    assert (said.returncode, said.stderr) == (0, "")
    assert said.stdout == f"nodeagent {__version__} is in {computer.command.parent}\n"
    assert computer.command.read_bytes() == (computer.dist / NAME).read_bytes()
    assert computer.command.stat().st_mode & 0o777 == 0o755
    assert os.listdir(computer.command.parent) == ["nodeagent"]


def test_from_a_web_server_into_a_new_directory(computer: Computer) -> None:
    handler = partial(SimpleHTTPRequestHandler, directory=str(computer.top))
    new = computer.top / "new/bin"
    with serving(HTTPServer(("127.0.0.1", 0), handler)) as server:
        release = f"http://127.0.0.1:{server.server_port}/dist/"
        said = computer.type(release=release, NODEAGENT_BIN=str(new))
        (computer.dist / NAME).rename(computer.top / NAME)
        missing = computer.refusal(release=release)
    assert said.returncode == 0, said.stderr
    assert (new / "nodeagent").read_bytes() == (computer.top / NAME).read_bytes()
    assert missing.startswith(f"{release}{NAME} could not be fetched: ")
    assert "404" in missing


def test_a_file_with_another_digest_is_not_run(computer: Computer) -> None:
    with zipfile.ZipFile(computer.dist / NAME, "a") as archive:
        archive.writestr("more", "")
    assert f"{NAME} has the sha256 " in computer.refusal()
    assert not computer.calls.exists()


def test_a_missing_file_is_named(computer: Computer) -> None:
    (computer.dist / NAME).unlink()
    assert f"/dist/{NAME} could not be fetched: " in computer.refusal()


@pytest.mark.parametrize(
    ("tool", "script", "says"),
    [
        pytest.param("uname", "echo Darwin", "it needs Linux, and this is Darwin (", id="a-mac"),
        pytest.param(
            "uname",
            '[ "$1" = -s ] && echo Linux || echo riscv64',
            "this release has no program for riscv64 (",
            id="another-processor",
        ),
        pytest.param(
            "python3",
            f'[ "$1" = -c ] || exec echo Python 3.9.2\n'
            f'exec {sys.executable} -c "import sys; sys.version_info = (3, 9, 2); $2"',
            "it needs Python 3.10 or newer, and this is Python 3.9.2 (",
            id="an-old-python",
        ),
    ],
)
def test_the_installer_refuses_an_unsupported_machine(
    computer: Computer, tool: str, script: str, says: str
) -> None:
    computer.replace_tool(tool, script)
    assert computer.refusal().startswith(says)


def test_a_mac_is_told_to_install_the_wheel_of_the_release(computer: Computer) -> None:
    computer.replace_tool("uname", "echo Darwin")
    (wheel,) = computer.dist.glob("*.whl")
    assert computer.refusal().endswith(f": pipx install {wheel.as_uri()})")


def test_a_program_that_does_not_run_here_replaces_none(computer: Computer) -> None:
    assert computer.refusal(FAILS="--version") == "it cannot"


@pytest.mark.parametrize("words", ["", "dist", "--help"])
def test_the_address_has_to_be_named(computer: Computer, words: str) -> None:
    said = computer.refusal(f"sh {computer.dist}/install.sh {words}")
    assert said.startswith("name the directory with the release's files")


def test_a_directory_that_cannot_be_written_is_named_with_sudo_as_the_fix(
    computer: Computer,
) -> None:
    said = computer.refusal(NODEAGENT_BIN=f"{computer.command}/below")
    assert "/below cannot be written (use sudo" in said


def test_a_script_that_is_cut_off_does_nothing(computer: Computer) -> None:
    script = (computer.dist / "install.sh").read_bytes().rstrip()
    ends = [end for end in range(len(script)) if script[end] == ord("\n")]
    cuts = " ".join(map(str, [*ends, *range(len(script) - 20, len(script))]))
    cut_off = f'head -c $cut {computer.dist}/install.sh | sh -s -- "$release"'
    assert computer.type(f"for cut in {cuts}; do {cut_off}; done").stdout == ""
    assert not computer.calls.exists()
    assert os.listdir(computer.command.parent) == ["nodeagent"]
    assert computer.type(cut_off, cut=str(len(script))).returncode == 0


@pytest.mark.parametrize(("fails", "code"), [("", 0), ("install", 1)])
def test_a_node_is_upgraded_and_keeps_its_link(computer: Computer, fails: str, code: int) -> None:
    computer.command.unlink()
    computer.command.symlink_to(paths.LAUNCHER)
    said = computer.type(FAILS=fails)
    assert said.returncode == code
    assert ("this node has it" in said.stdout) == (not fails)
    assert computer.calls.read_text() == "--version\ninstall\n"
    assert computer.command.readlink() == paths.LAUNCHER
    assert os.listdir(computer.command.parent) == ["nodeagent"]


@pytest.mark.parametrize(
    ("earlier", "machines"),
    [
        pytest.param({}, ["aarch64", "x86_64"], id="the-same-build-stays"),
        pytest.param({"name": "another"}, ["x86_64"], id="another-build-goes"),
        pytest.param({"version": "0.1.0"}, ["x86_64"], id="another-version-goes"),
    ],
)
def test_dist_holds_one_build(tmp_path: Path, earlier: dict[str, str], machines: list[str]) -> None:
    dist = tmp_path / "dist"
    build(dist, "aarch64", "x86_64", **earlier)
    build(dist, "x86_64")
    programs = [f"nodeagent-{__version__}-{machine}.pyz" for machine in machines]
    built = [*programs, f"nodeagent-{__version__}-py3-none-any.whl"]
    digests = ["SHA256SUMS", *(f"{name}.sha256" for name in built)]
    assert set(os.listdir(dist)) == {*built, *digests, "install.sh", "RELEASE_NOTES.md"}
    checked = subprocess.check_output(["sha256sum", "--check", *digests], cwd=dist, text=True)
    assert sorted(checked.splitlines()) == sorted(
        f"{name}: OK" for name in (*built, *built, "install.sh")
    )
    script = (dist / "install.sh").read_text()
    assert script.count("-aarch64.pyz") == machines.count("aarch64")


def test_the_notes_have_the_line_and_this_versions_changes() -> None:
    changelog = (
        "## [Unreleased]\nlater\n## [1.0] - 2027-01-01\n\n### Upgrading\n"
        "See [that](docs/a.md#b) and [this](https://example.com/).\n\n"
        "### Added\nnew\n\n### Fixed\nold\n\n## [0.9]\nearlier\n"
    )
    notes = release_page.notes("1.0", changelog)
    assert f"\n{release_page.INSTALL_LINE}\n" in notes
    assert notes.endswith(
        '-1.0-py3-none-any.whl"`.\n\n'
        "## Upgrading\nSee that (`docs/a.md`) and [this](https://example.com/).\n\n"
        "## Added\nnew\n\n## Fixed\nold\n"
    )
    assert release_page.notes("0.9", changelog).endswith('.whl"`.\n\nearlier\n')
    with pytest.raises(SystemExit, match=r"has no section for 1\.1: add"):
        release_page.notes("1.1", changelog)
