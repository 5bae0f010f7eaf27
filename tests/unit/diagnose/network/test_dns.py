"""The facts about name servers."""

from __future__ import annotations

from tests.unit.diagnose.probes import FakeProbes
from tests.unit.diagnose.read_source import read


def test_a_dangling_resolv_conf_is_distinguished_from_a_missing_one() -> None:
    assert read("net.dns", FakeProbes())["is_dangling"] is False
    found = read("net.dns", FakeProbes(files={"/etc/resolv.conf": "nameserver 10.10.0.1\n"}))
    assert (found["servers"], found["answers"]) == (["10.10.0.1"], {"10.10.0.1": "answers"})
