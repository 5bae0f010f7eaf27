"""What the real apt tells of updates, with sources and a list of packages of the test's own."""

from __future__ import annotations

import hashlib
import os
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pytest

from nodeagent.agent.features.updates.updates import EXCLUSION_FILES
from nodeagent.core.errors import HostError
from nodeagent.core.paths import NEEDRESTART
from nodeagent.machine.clock import SystemClock
from nodeagent.machine.linux.apt import Apt
from nodeagent.machine.linux.apt_protocol import Upgrade
from tests import programs
from tests.lab.rig.host import run

PACKAGE = "Package: {name}\nVersion: {version}\nArchitecture: all\nMaintainer: x <x@example.com>\n"
FILE = b"no package, but nobody installs it"
CONFIG = """
Dir "{apt_root}";
Dir::State::status "{apt_root}/status";
APT::Sandbox::User "root";
"""


@pytest.fixture(autouse=True)
def need_apt() -> None:
    programs.need("apt-get", package="apt")


@pytest.fixture
def apt_root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The directory in which apt has its files; the package `tool` is installed in version 1."""
    for path in ("etc/apt/apt.conf.d", "etc/apt/preferences.d", "var/lib/apt/lists/partial"):
        (tmp_path / path).mkdir(parents=True)
    (tmp_path / "var/cache/apt/archives/partial").mkdir(parents=True)
    installed = PACKAGE.format(name="tool", version=1)
    (tmp_path / "status").write_text(f"{installed}Status: install ok installed\n", "utf-8")
    (tmp_path / "apt.conf").write_text(CONFIG.format(apt_root=tmp_path), "utf-8")
    monkeypatch.setenv("APT_CONFIG", str(tmp_path / "apt.conf"))
    return tmp_path


def publish(apt_root: Path, label: str, version: str, more: str = "") -> None:
    """Have a source of this label, with `tool` in this version."""
    source = apt_root / label
    source.mkdir()
    (source / "tool.deb").write_bytes(FILE)
    text = PACKAGE.format(name="tool", version=version) + (
        more
        + f"Filename: ./tool.deb\nSize: {len(FILE)}\nSHA256: {hashlib.sha256(FILE).hexdigest()}\n"
    )
    (source / "Packages").write_text(text, "utf-8")
    digest = hashlib.sha256(text.encode()).hexdigest()
    (source / "Release").write_text(
        f"Origin: Debian\nLabel: {label}\nSuite: stable\nSHA256:\n {digest} {len(text)} Packages\n",
        "utf-8",
    )
    with (apt_root / "etc/apt/sources.list").open("a", encoding="utf-8") as sources:
        sources.write(f"deb [trusted=yes] file:{source} ./\n")


def test_an_update_from_a_security_source_is_a_security_update(apt_root: Path) -> None:
    publish(apt_root, "Debian-Security", "2")
    assert Apt(SystemClock()).upgrades() == (Upgrade("tool", "1", "2", is_security=True),)


def test_a_point_release_hides_no_update_of_security(apt_root: Path) -> None:
    publish(apt_root, "Debian-Security", "2")
    publish(apt_root, "Debian", "3")
    assert Apt(SystemClock()).upgrades() == (Upgrade("tool", "1", "3", is_security=True),)


@pytest.mark.parametrize("older", ["0", "1"])
def test_an_earlier_security_fix_does_not_make_a_security_update(
    apt_root: Path, older: str
) -> None:
    publish(apt_root, "Debian-Security", older)
    publish(apt_root, "Debian", "3")
    assert Apt(SystemClock()).upgrades() == (Upgrade("tool", "1", "3", is_security=False),)


def sign(source: Path, keyring: Path, lifetime: str) -> None:
    """Sign its index in 2020, by a new key that lasts so long and is added to the keyring."""
    with tempfile.TemporaryDirectory() as home:  # its name has to fit into that of a socket
        gpg = ("gpg", "--batch", f"--homedir={home}", "--faked-system-time=20200101T000000!")
        try:
            run(*gpg, "--passphrase=", "--quick-generate-key", "lab", "ed25519", "sign", lifetime)
            run(*gpg, f"--output={home}/key", "--export")
            run(*gpg, "--yes", f"--output={source}/InRelease", "--clearsign", source / "Release")
        finally:
            run("gpgconf", f"--homedir={home}", "--kill", "gpg-agent")
        with keyring.open("ab") as keys:
            keys.write(Path(home, "key").read_bytes())


def test_an_index_whose_signature_has_expired_is_an_error(apt_root: Path) -> None:
    """By itself apt-get only warns where it has an older index, and would find nothing new."""
    programs.need("gpg", package="gpg")  # apt only verifies, and cannot sign
    programs.need("gpg-agent", package="gpg-agent")
    publish(apt_root, "Debian-Security", "2")
    source, keyring = apt_root / "Debian-Security", apt_root / "keys.gpg"
    (apt_root / "etc/apt/sources.list").write_text(f"deb [signed-by={keyring}] copy:{source} ./\n")
    sign(source, keyring, "never")
    os.utime(source / "InRelease", (1, 1))  # apt takes only a later file for another one
    apt = Apt(SystemClock())
    assert apt.upgrades()
    sign(source, keyring, "1d")
    with pytest.raises(HostError, match=r"could not look for updates: .*(EXPKEYSIG|[Ee]xpired)"):
        apt.upgrades()


@pytest.mark.parametrize("needs", ["", "Depends: nothing-has-this\n"])
def test_a_package_that_apt_keeps_back_is_reported(apt_root: Path, needs: str) -> None:
    """On its owner's word, or for want of something that the newer version needs."""
    publish(apt_root, "Debian-Security", "2", needs)
    if not needs:
        status = apt_root / "status"
        held = status.read_text("utf-8").replace("install ok", "hold ok")
        status.write_text(held, "utf-8")
    apt = Apt(SystemClock())
    assert apt.upgrades() == ()
    assert apt.kept_back() == ("tool",)


def test_unattended_upgrades_leaves_the_engines_packages_alone(apt_root: Path) -> None:
    """It takes its settings from apt, and matches names as Python does (its README)."""
    path, text = EXCLUSION_FILES[Path("/usr/bin/unattended-upgrade")]
    (apt_root / "etc/apt/apt.conf.d" / path.name).write_text(text, "utf-8")
    printed = subprocess.run(["apt-config", "dump"], capture_output=True, text=True, check=True)
    settings = printed.stdout
    assert 'Unattended-Upgrade::Automatic-Reboot "false";' in settings
    patterns = re.findall(r'^Unattended-Upgrade::Package-Blacklist:: "(.*)";$', settings, re.M)
    # The last two are Ubuntu's, by the README of its container-stack-tests.
    for package in ("docker.io", "docker-ce", "containerd.io", "containerd-stable", "runc-stable"):
        assert any(re.match(pattern, package) for pattern in patterns), package
    for package in ("docker-compose", "linux-image-amd64"):
        assert not any(re.match(pattern, package) for pattern in patterns), package


def test_needrestart_leaves_the_engines_alone(tmp_path: Path) -> None:
    """Its settings are a program in Perl, and it goes by the first pattern that matches a unit."""
    programs.need("perl", package="perl-base")
    _, text = EXCLUSION_FILES[NEEDRESTART.parent]
    file = tmp_path / "nodeagent.conf"
    file.write_text(text, "utf-8")
    ask = """
        our %nrconf; do $ARGV[0]; die $@ if $@;
        for my $unit (qw(docker.service containerd.service nodeagent-update.service ssh.service)) {
            for my $pattern (keys %{$nrconf{override_rc}}) {
                print "$unit " if $unit =~ /$pattern/ && $nrconf{override_rc}->{$pattern} == 0;
            }
        }
    """
    said = subprocess.run(["perl", "-e", ask, file], capture_output=True, text=True, check=True)
    assert said.stdout == "docker.service containerd.service nodeagent-update.service "


HOLD = """
import fcntl, sys
with open(sys.argv[1], "w") as lock:
    fcntl.lockf(lock, fcntl.LOCK_EX)
    print("held", flush=True)
    sys.stdin.read()
"""


class ProcessWaitingClock(SystemClock):
    """Waits until another program has ended."""

    def __init__(self, other: subprocess.Popen[str]) -> None:
        super().__init__()
        self.other = other

    def wait(self, timeout_s: float) -> bool:
        assert timeout_s > 0
        assert self.other.poll() is None, "there is nothing to wait for any more"
        self.other.communicate()
        return False


@pytest.mark.parametrize("lock", ["var/lib/apt/lists/lock", "var/cache/apt/archives/lock"])
def test_another_user_of_apt_is_waited_for(apt_root: Path, lock: str) -> None:
    """Debian's apt-daily.service may have any of apt's locks at any time."""
    publish(apt_root, "Debian-Security", "2")
    upgrades = Apt(SystemClock()).upgrades()
    command = [sys.executable, "-c", HOLD, str(apt_root / lock)]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) as holder:
        assert holder.stdout.readline() == "held\n"
        apt = Apt(ProcessWaitingClock(holder))
        assert apt.upgrades() == upgrades
        apt.fetch(upgrades)
        assert holder.poll() == 0


class Started(SystemClock):
    """The clock of a machine that was started so many seconds ago."""

    def __init__(self, seconds: float) -> None:
        super().__init__()
        self.seconds = seconds

    def uptime(self) -> float:
        return self.seconds


@pytest.fixture
def records(tmp_path: Path) -> Path:
    """What the real dpkg has written of a kernel that it installed just now."""
    package = tmp_path / "package"
    (package / "DEBIAN").mkdir(parents=True)
    control = PACKAGE.format(name="linux-image-6.12", version=1) + "Description: x\n"
    (package / "DEBIAN/control").write_text(control, "utf-8")
    deb = tmp_path / "kernel.deb"
    subprocess.run(["dpkg-deb", "--build", package, deb], check=True)
    root = tmp_path / "root"
    records = root / "var/lib/dpkg/info"
    records.mkdir(parents=True)
    (root / "var/lib/dpkg/updates").mkdir()
    (root / "var/lib/dpkg/status").touch()
    install = ["dpkg", f"--root={root}", "--force-not-root", "--install", str(deb)]
    subprocess.run(install, check=True)
    return records


def test_a_kernel_is_new_until_the_next_boot(records: Path) -> None:
    assert Apt(Started(3600), records).has_new_kernel()
    assert not Apt(Started(-3600), records).has_new_kernel()


def test_a_package_is_new_to_what_was_started_before_it(records: Path) -> None:
    clock = SystemClock()
    apt, names = Apt(clock, records), ["absent", "linux-image-6.12"]
    assert apt.was_installed_since(names, clock.monotonic() - 3600)
    assert not apt.was_installed_since(names, clock.monotonic())
    assert not apt.was_installed_since(["absent"], clock.monotonic() - 3600)


def test_no_reboot_for_a_kernel_of_a_clock_that_was_ahead(records: Path) -> None:
    (record,) = records.glob("linux-image-*.list")
    tomorrow = time.time() + 86400
    os.utime(record, (tomorrow, tomorrow))
    assert not Apt(Started(3600), records).has_new_kernel()
