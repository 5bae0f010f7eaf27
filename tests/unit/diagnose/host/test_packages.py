"""The facts about packages that are not completely installed."""

from __future__ import annotations

from nodeagent.diagnose.host import packages
from tests.unit.diagnose.probes import FakeProbes
from tests.unit.diagnose.read_source import read


def test_a_package_whose_program_is_missing_is_reported() -> None:
    files = {
        packages.DPKG: "",
        "/var/lib/dpkg/info/runc.list": "/.\n/usr/sbin/runc\n/usr/share/doc/runc\n",
        "/var/lib/dpkg/info/iptables.list": "/usr/sbin/iptables-nft\n",
        "/usr/sbin/iptables-nft": "",
    }
    audit = "The following packages are only half configured:\n docker.io  Linux containers\n"
    probes = FakeProbes(files=files, commands={(packages.DPKG, "--audit"): audit})
    assert read("packages", probes) == {
        "missing": {"iptables": ["/usr/sbin/iptables"], "runc": ["/usr/sbin/runc"]},
        "unfinished": ["docker.io"],
    }
    assert read("packages", FakeProbes()) == packages.NO_PROBLEMS, "a machine without dpkg"
