"""The script in user-data, as a real process: it installs nodeagent or says why not."""

from __future__ import annotations

import hashlib
import http.server
import json
import os
import shutil
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from nodeagent.core import paths
from tests.servers import serving
from tests.unit.agent.operations.images.test_bake_image import locked_apt

BOOTSTRAP = Path(__file__).parents[2] / "cloud-init/bootstrap.py"
STAGE = "/opt/nodeagent/user-data"

# Stands in for a release: says how it was called, and ends as nodeagent would.
PROGRAM = b"""\
import json, os, sys
print(json.dumps({"arguments": sys.argv[1:], "shiv_root": os.environ.get("SHIV_ROOT")}))
sys.exit(78 if "wrong.yaml" in sys.argv else 0)
"""
DIGEST = hashlib.sha256(PROGRAM).hexdigest()


def bootstrap(tmp_path: Path, **config: object) -> subprocess.CompletedProcess[str]:
    path = tmp_path / "bootstrap.json"
    path.write_text(json.dumps({"program": str(tmp_path / "opt"), "spec": "node.yaml", **config}))
    return subprocess.run(
        [sys.executable, str(BOOTSTRAP), str(path)], capture_output=True, text=True, timeout=120
    )


class Server(http.server.ThreadingHTTPServer):
    """Answers each request with the next of `answers`, and the last one for ever."""

    def __init__(self, answers: list[str]) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.answers = answers
        self.asked = 0
        self.url = f"http://127.0.0.1:{self.server_port}/nodeagent.pyz"


class Handler(http.server.BaseHTTPRequestHandler):
    server: Server

    def do_GET(self) -> None:
        answer = self.server.answers[min(self.server.asked, len(self.server.answers) - 1)]
        self.server.asked += 1
        self.send_response(int(answer) if answer.isdecimal() else 200)
        if answer == "half a chunk":
            self.send_header("Transfer-Encoding", "chunked")
            self.end_headers()
            self.wfile.write(b"%x\r\n" % len(PROGRAM))
        else:
            self.send_header("Content-Length", str(len(PROGRAM)))
            self.end_headers()
        self.wfile.write(PROGRAM if answer == "whole" else PROGRAM[: len(PROGRAM) // 2])

    def log_message(self, format: str, *arguments: object) -> None:
        """Keep the tests' output clean."""


@pytest.fixture
def server(request: pytest.FixtureRequest) -> Iterator[Server]:
    with serving(Server(request.param)) as server:
        yield server


@pytest.mark.parametrize(
    ("server", "asked"),
    [
        pytest.param(["whole"], 1, id="at-once"),
        pytest.param(["503"] * 4 + ["whole"], 5, id="the-server-is-not-up-yet"),
        pytest.param(["half", "whole"], 2, id="the-transfer-breaks-off"),
        pytest.param(["half a chunk", "whole"], 2, id="a-chunk-breaks-off"),
    ],
    indirect=["server"],
)
def test_a_release_is_fetched_checked_and_run(server: Server, asked: int, tmp_path: Path) -> None:
    # Four pauses that double from a second would take longer than this.
    first = bootstrap(tmp_path, url=server.url, sha256=DIGEST, download_seconds=14)
    assert first.returncode == 0, first.stderr
    assert json.loads(first.stdout.splitlines()[-1]) == {
        "arguments": ["install", "--spec", "node.yaml"],
        "shiv_root": str(tmp_path / "opt/lib"),
    }
    assert server.asked == asked
    again = bootstrap(tmp_path, url=server.url, sha256=DIGEST)
    assert again.returncode == 0
    assert "is here already" in again.stdout
    assert server.asked == asked


@pytest.mark.parametrize(
    ("server", "sha256", "cause"),
    [
        pytest.param(
            ["whole"],
            "0" * 64,
            f"has the sha256 {DIGEST}, not {'0' * 64} as the cluster file says; nothing of it was "
            "run (correct agent.url or agent.sha256 and make new user-data)",
            id="another-file",
        ),
        pytest.param(
            ["404"],
            DIGEST,
            ": the server answers 404 Not Found (correct agent.url in the cluster file)",
            id="not-there",
        ),
        pytest.param(
            ["503"],
            DIGEST,
            ": the server answers 503 Service Unavailable, for 0 seconds (see that this machine "
            "reaches that address, then reboot or run this again)",
            id="never-up",
        ),
        pytest.param(
            ["half"],
            DIGEST,
            f": the transfer broke off after {len(PROGRAM) // 2} of {len(PROGRAM)} bytes, for 0 "
            "seconds (see that this machine reaches that address, then reboot or run this again)",
            id="never-whole",
        ),
    ],
    indirect=["server"],
)
def test_a_release_that_is_not_right_is_never_run(
    server: Server, sha256: str, cause: str, tmp_path: Path
) -> None:
    done = bootstrap(tmp_path, url=server.url, sha256=sha256, download_seconds=0.5)
    assert done.returncode == 1
    start = f"nodeagent: could not be installed: {server.url}"
    separator = "" if cause.startswith(":") else " "
    assert done.stderr == f"{start}{separator}{cause}\n"
    assert "arguments" not in done.stdout
    assert list((tmp_path / "opt/release").glob("*.pyz")) == []


def test_cloud_init_runs_the_script_at_every_boot_until_it_has_succeeded(tmp_path: Path) -> None:
    release, script = tmp_path / "release.pyz", tmp_path / "per-boot"
    script.touch()
    config = {"url": str(release), "sha256": DIGEST, "script": str(script)}
    assert bootstrap(tmp_path, **config, download_seconds=0).returncode == 1
    release.write_bytes(PROGRAM)
    assert bootstrap(tmp_path, **config, spec="wrong.yaml").returncode == 78
    assert script.exists()
    assert bootstrap(tmp_path, **config).returncode == 0
    assert not script.exists()


def test_the_exit_code_of_install_is_the_one_cloud_init_sees(tmp_path: Path) -> None:
    (tmp_path / "release.pyz").write_bytes(PROGRAM)
    done = bootstrap(tmp_path, url=str(tmp_path / "release.pyz"), sha256=DIGEST, spec="wrong.yaml")
    assert done.returncode == 78


@pytest.fixture
def staged(tmp_path: Path) -> Path:
    """Secrets as cloud-init puts them on the machine."""
    path = tmp_path / "secrets.json"
    path.write_text("a canary")
    path.chmod(0o600)
    (tmp_path / "release.pyz").write_bytes(PROGRAM)
    return path


def test_secrets_are_handed_on_and_do_not_stay(staged: Path) -> None:
    config = {"url": str(staged.parent / "release.pyz"), "sha256": DIGEST, "secrets": str(staged)}
    first = bootstrap(staged.parent, **config)
    assert first.returncode == 0, first.stderr
    assert json.loads(first.stdout.splitlines()[-1])["arguments"] == [
        *("install", "--spec", "node.yaml"),
        *("--secrets", str(staged)),
    ]
    assert "canary" not in first.stdout + first.stderr
    assert not staged.exists()
    again = bootstrap(staged.parent, **config)
    assert again.returncode == 0, again.stderr
    assert json.loads(again.stdout.splitlines()[-1])["arguments"] == [
        *("install", "--spec", "node.yaml")
    ]


def test_user_data_that_runs_again_changes_no_node(tmp_path: Path) -> None:
    """The owner may have edited the spec, and installed a newer release, since the first time."""
    stage = tmp_path / "opt" / Path(STAGE).name  # as on a machine: within the program's directory
    stage.mkdir(parents=True)
    spec, secrets, script = stage / "node.yaml", stage / "secrets.json", tmp_path / "per-boot"
    (tmp_path / "release.pyz").write_bytes(PROGRAM)
    config = {
        **{"url": str(tmp_path / "release.pyz"), "sha256": DIGEST, "secrets": str(secrets)},
        **{"spec": str(spec), "script": str(script), "root": str(tmp_path)},
    }

    def again(keys: str = "a canary", text: str = "cluster: demo") -> bool:
        """Whether it was installed: all is staged anew, as by cloud-init."""
        secrets.write_text(keys)
        spec.write_text(text)
        script.touch()
        done = bootstrap(tmp_path, **config)
        assert (done.returncode, secrets.exists(), script.exists()) == (0, False, False)
        return "arguments" in done.stdout

    assert again()
    assert again(), "nothing is there: it was reset, or is an image for others"
    for name in (
        "etc/nodeagent/node.yaml",
        "etc/systemd/system/multi-user.target.wants/nodeagent.service",
    ):
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).symlink_to("/what/install/makes")
    assert not again()
    assert again(text="cluster: other")
    assert again(keys="newer keys")


def test_secrets_stay_for_the_next_try_when_installing_fails(staged: Path) -> None:
    config = {"url": str(staged.parent / "release.pyz"), "sha256": DIGEST, "secrets": str(staged)}
    assert bootstrap(staged.parent, **config, spec="wrong.yaml").returncode == 78
    assert staged.read_text() == "a canary"
    assert staged.stat().st_mode & 0o777 == 0o600
    gone = bootstrap(staged.parent, **{**config, "sha256": "0" * 64})
    assert gone.returncode == 1
    assert staged.exists()


# Stands in for apt-get, dpkg and dpkg-query: notes how it was called, but for apt's options.
APT = """\
#!/bin/sh
here=$(dirname "$0")
name=$(basename "$0")
[ $name != dpkg-query ] || exec cat "$here/status"
echo "${SYSTEMD_OFFLINE:+offline }$name $*" | sed 's/ -o [^ ]*//g; s/ ?.*/ ?/' >> "$here/asked"
case $name/$* in apt-get/*" install "*) . "$here/at-install" ;; esac
"""
INSTALLED = [
    "dpkg --configure -a",
    "apt-get -q update",
    "offline apt-get -q -y install docker.io --no-install-recommends ?",
    "systemctl daemon-reload",
]


def bootstrap_with_apt(
    tmp_path: Path, status: str = "", has: tuple[str, ...] = (), at_install: str = "", **config: str
) -> tuple[subprocess.CompletedProcess[str], list[str]]:
    """Run the script on a machine that `has` these programs; also returns what apt was asked."""
    programs = tmp_path / "bin"
    shutil.rmtree(programs, ignore_errors=True)
    programs.mkdir()
    for name in ("apt-get", "dpkg", "dpkg-query", "systemctl", *has):
        (programs / name).write_text(APT)
        (programs / name).chmod(0o755)
    for name in ("cat", "basename", "dirname", "sh", "timeout", "env", "sed", "flock", "sleep"):
        (programs / name).symlink_to(shutil.which(name) or name)
    for name, text in {"status": status, "at-install": at_install, "asked": ""}.items():
        (programs / name).write_text(text)
    usual = {"program": str(tmp_path / "opt"), "spec": "x", "engine": "docker.io"}
    file = tmp_path / "bootstrap.json"
    file.write_text(json.dumps({**usual, "root": str(tmp_path), **config}))
    done = subprocess.run(
        [sys.executable, str(BOOTSTRAP), str(file)],
        capture_output=True,
        text=True,
        timeout=60,
        env={"PATH": str(programs)},
    )
    return done, (programs / "asked").read_text().splitlines()


@pytest.mark.parametrize(
    ("status", "has", "has_snap", "asked"),
    [
        pytest.param("", (), False, INSTALLED, id="a-plain-image"),
        pytest.param("", ("dockerd",), False, [], id="somebody-elses-engine"),
        pytest.param("", (), True, [], id="the-docker-snap"),
        pytest.param("installed", ("dockerd",), False, [], id="the-distributions-engine"),
        pytest.param("unpacked", ("dockerd",), False, INSTALLED, id="power-was-lost-while-it-came"),
    ],
)
def test_a_machine_without_an_engine_gets_its_distributions(
    status: str, has: tuple[str, ...], has_snap: bool, asked: list[str], tmp_path: Path
) -> None:
    units = tmp_path / "etc/systemd/system"
    units.mkdir(parents=True)
    if has_snap:
        (units / "snap.docker.dockerd.service").write_text("[Service]")
    done, calls = bootstrap_with_apt(tmp_path, status, has)
    assert "has no" in done.stderr, "no program was baked in"
    assert calls == asked


def bake(tmp_path: Path, script: str) -> None:
    launcher = tmp_path / "opt/nodeagent"
    launcher.parent.mkdir()
    launcher.write_text(f"#!/bin/sh\n{script}\n")
    launcher.chmod(0o755)


def test_the_agent_is_installed_while_apt_works_and_is_told_that_it_does(tmp_path: Path) -> None:
    pending, installed = tmp_path / "opt" / paths.PACKAGES_PENDING.name, tmp_path / "installed"
    bake(tmp_path, f"! flock --shared --nonblock {pending} sleep 0 && : >{installed}")
    after_it = f"until [ -e {installed} ]; do sleep 0.05; done"
    done, calls = bootstrap_with_apt(tmp_path, at_install=after_it, nft="nftables", with_engine="a")
    assert done.returncode == 0, done.stderr
    assert calls == [line.replace("docker.io", "docker.io a nftables") for line in INSTALLED]
    assert not pending.exists()


def test_a_recommended_package_that_cannot_be_had_is_left_to_apt(tmp_path: Path) -> None:
    bake(tmp_path, "")
    done, calls = bootstrap_with_apt(tmp_path, at_install="case $* in *--no-*) exit 100; esac")
    assert done.returncode == 0, done.stderr
    assert calls[-2] == "offline apt-get -q -y install docker.io"


def test_where_apt_fails_the_agent_knows_until_the_script_has_succeeded(tmp_path: Path) -> None:
    pending, script = tmp_path / "opt" / paths.PACKAGES_PENDING.name, tmp_path / "script"
    script.touch()
    bake(tmp_path, "")
    done, _ = bootstrap_with_apt(tmp_path, at_install="exit 100", script=str(script))
    assert (done.returncode, pending.exists(), script.exists()) == (1, True, True)
    assert "could not install docker.io: exit status 100" in done.stderr
    assert pending.read_text() == "Failed: could not install docker.io: exit status 100\n"
    # Its owner has installed an Engine of his own meanwhile.
    done, calls = bootstrap_with_apt(tmp_path, has=("dockerd",), script=str(script))
    assert (done.returncode, pending.exists(), script.exists()) == (0, False, False)
    assert calls == ["dpkg --configure -a"]


def test_a_baked_program_is_used_as_it_is(tmp_path: Path) -> None:
    launcher = tmp_path / "opt/nodeagent"
    launcher.parent.mkdir()
    launcher.write_bytes(f"#!{sys.executable}\n".encode() + PROGRAM)
    launcher.chmod(0o755)
    done = bootstrap(tmp_path)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout.splitlines()[-1])["arguments"] == [
        "install",
        "--spec",
        "node.yaml",
    ]


def test_a_program_that_was_never_baked_is_missed_in_words(tmp_path: Path) -> None:
    done = bootstrap(tmp_path)
    assert done.returncode == 1
    assert done.stderr == (
        f"nodeagent: could not be installed: this image has no {tmp_path}/opt/nodeagent baked in, "
        "and the cluster file names no other source (set agent.url and agent.sha256, or "
        "agent.package, and make new user-data)\n"
    )


def package_index(path: Path) -> str:
    """A package index with one package, `nodeagent`, whose command is PROGRAM."""
    folder = path / "simple/nodeagent"
    folder.mkdir(parents=True)
    wheel = "nodeagent-9.9-py3-none-any.whl"
    with zipfile.ZipFile(folder / wheel, "w") as archive:
        info = "nodeagent-9.9.dist-info"
        archive.writestr("program.py", b"def main():\n " + PROGRAM.replace(b"\n", b"\n "))
        archive.writestr(
            f"{info}/METADATA", "Metadata-Version: 2.1\nName: nodeagent\nVersion: 9.9\n"
        )
        archive.writestr(
            f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n"
        )
        archive.writestr(
            f"{info}/entry_points.txt", "[console_scripts]\nnodeagent = program:main\n"
        )
        archive.writestr(f"{info}/RECORD", "")
    (folder / "index.html").write_text(f'<a href="{wheel}">{wheel}</a>')
    return str(path / "simple")


@pytest.mark.full
def test_another_installer_of_packages_at_boot_is_waited_for(tmp_path: Path) -> None:
    log, index = locked_apt(tmp_path / "bin"), package_index(tmp_path)
    config = {"program": str(tmp_path / "opt"), "spec": "node.yaml", "package": "nodeagent"}
    (tmp_path / "config.json").write_text(json.dumps({**config, "index": index}))
    script = (
        "import importlib.util, runpy, sys; importlib.util.find_spec = lambda name: None; "
        "runpy.run_path(sys.argv.pop(1), run_name='__main__')"
    )
    done = subprocess.run(
        [sys.executable, "-c", script, str(BOOTSTRAP), str(tmp_path / "config.json")],
        env={**os.environ, "PATH": f"{log.parent}:{os.environ['PATH']}"},
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    calls = log.read_text().replace(" --no-install-recommends", "").splitlines()
    assert [call.split()[-1] for call in calls] == ["update", "update", "python3-venv"]


@pytest.mark.full
def test_a_package_is_installed_into_an_environment_of_its_own(tmp_path: Path) -> None:
    index = package_index(tmp_path)
    done = bootstrap(tmp_path, package="nodeagent==9.9", index=index)
    assert done.returncode == 0, done.stdout + done.stderr
    assert json.loads(done.stdout.splitlines()[-1])["arguments"][0] == "install"
    gone = bootstrap(tmp_path, package="nodeagent==8.8", index=index)
    assert gone.returncode == 1
    assert gone.stderr.endswith(
        "could not install nodeagent==8.8: ERROR: Could not find a version that satisfies the "
        "requirement nodeagent==8.8 (from versions: 9.9) (correct agent.package or agent.index)\n"
    )


def test_only_what_an_earlier_boot_has_unpacked_is_replaced(tmp_path: Path) -> None:
    """Other processes use what this boot has installed, and write their bytecode into it."""
    program = tmp_path / "release.pyz"
    program.write_text("import os; print('force', os.environ['SHIV_FORCE_EXTRACT'])")
    config = {"url": str(program), "sha256": hashlib.sha256(program.read_bytes()).hexdigest()}
    assert "force 1" in bootstrap(tmp_path, **config).stdout
    assert "force 0" in bootstrap(tmp_path, **config).stdout
    note = tmp_path / "opt/installed-in-boot"
    this_boot = Path("/proc/sys/kernel/random/boot_id").read_text()
    note.write_text(note.read_text().replace(this_boot, "another\n"))
    assert "force 1" in bootstrap(tmp_path, **config).stdout
