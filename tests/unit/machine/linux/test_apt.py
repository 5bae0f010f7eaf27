"""Parsing apt-get's upgrades; the lines are from Debian 12 and 13, and Ubuntu 22.04."""

from __future__ import annotations

import pytest

from nodeagent.machine.linux.apt import parse_newer_versions, parse_upgrades
from nodeagent.machine.linux.apt_protocol import Upgrade


@pytest.mark.parametrize(
    ("line", "upgrade"),
    [
        pytest.param(
            "Inst docker.io [26.1.5+dfsg1-9] (28.5.2+dfsg4-5 localhost [amd64])",
            Upgrade("docker.io", "26.1.5+dfsg1-9", "28.5.2+dfsg4-5", is_security=False),
            id="a-source-without-a-name",
        ),
        pytest.param(
            "Inst libc6 [2.36-9+deb12u7] (2.36-9+deb12u9 Debian:12.8/stable [amd64]) []",
            Upgrade("libc6", "2.36-9+deb12u7", "2.36-9+deb12u9", is_security=False),
            id="a-point-release",
        ),
        pytest.param(
            "Inst linux-image-amd64 [6.12.48-1] "
            "(6.12.57-1 Debian-Security:13/stable-security [amd64])",
            Upgrade("linux-image-amd64", "6.12.48-1", "6.12.57-1", is_security=True),
            id="a-security-update",
        ),
        pytest.param(
            "Inst openssl [3.0.2-0ubuntu1.15] (3.0.2-0ubuntu1.18 Ubuntu:22.04/jammy-updates, "
            "Ubuntu:22.04/jammy-security [amd64])",
            Upgrade("openssl", "3.0.2-0ubuntu1.15", "3.0.2-0ubuntu1.18", is_security=True),
            id="one-that-two-sources-have",
        ),
    ],
)
def test_an_upgrade_is_parsed_from_apts_output(line: str, upgrade: Upgrade) -> None:
    assert parse_upgrades(f"Reading package lists...\n{line}\nConf x (1 y [amd64])\n") == (upgrade,)


def test_a_package_that_is_new_here_comes_along_by_itself() -> None:
    text = "Inst linux-image-6.12.57-amd64 (6.12.57-1 Debian-Security:13/stable-security [amd64])"
    assert parse_upgrades(text) == ()


POLICY = """\
docker-ce:
  Installed: 5:28.5.1-1~debian.13~trixie
  Candidate: 5:29.1.3-1~debian.13~trixie
  Version table:
     5:29.1.3-1~debian.13~trixie 500
        500 https://download.docker.com/linux/debian trixie/stable amd64 Packages
     5:28.5.2-1~debian.13~trixie 500
        500 https://download.docker.com/linux/debian trixie/stable amd64 Packages
 *** 5:28.5.1-1~debian.13~trixie 500
        500 https://download.docker.com/linux/debian trixie/stable amd64 Packages
        100 /var/lib/dpkg/status
     5:28.5.0-1~debian.13~trixie 500
        500 https://download.docker.com/linux/debian trixie/stable amd64 Packages
"""


def test_versions_that_are_newer_than_the_installed_one_are_parsed() -> None:
    newer = ("5:29.1.3-1~debian.13~trixie", "5:28.5.2-1~debian.13~trixie")
    assert parse_newer_versions(POLICY) == newer
    assert parse_newer_versions("docker-ce:\n  Installed: (none)\n  Version table:\n") == ()
    assert parse_newer_versions("") == ()
