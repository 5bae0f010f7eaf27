"""The facts about the settings of the kernel."""

from __future__ import annotations

from tests.unit.diagnose.probes import FakeProbes
from tests.unit.diagnose.read_source import read


def test_a_sysctl_that_the_kernel_lacks_is_left_out() -> None:
    files = {"/proc/sys/net/ipv4/ip_forward": "0\n"}
    assert read("host.settings", FakeProbes(files=files)) == {"ip_forward": 0}
