"""`diagnose` answers without a network and on a read-only root, and writes nothing."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest

from tests.journeys.diagnose.test_2_harmless import ask
from tests.lab.clusters import cluster
from tests.lab.observers.diagnosis import paused, record_baseline
from tests.lab.rig import host
from tests.lab.rig.lab import Machine

pytestmark = pytest.mark.usefixtures("whole_afterwards")
MACHINES = cluster.PAIR


@pytest.fixture
def node(server: Machine) -> Iterator[Machine]:
    """The server, paused, so that its agent does not repair what is done to it."""
    record_baseline(server)  # without a baseline, no active probe runs
    with paused(server):
        yield server


def test_diagnose_answers_with_every_socket_black_holed(node: Machine) -> None:
    rule = "-p tcp -j DROP"
    node.sh(f"iptables -I INPUT {rule}; iptables -I INPUT -p udp -j DROP")
    try:
        assert ask(node)["verdict"]["outcome"] == "fail"
    finally:
        node.sh(f"iptables -D INPUT {rule}; iptables -D INPUT -p udp -j DROP")


def test_diagnose_answers_on_a_read_only_root(node: Machine) -> None:
    said = ask(node, "unshare", "-m", "sh", "-c", 'mount -o remount,bind,ro / && exec "$@"', "-")
    assert said["checks"]


def test_the_system_calls_of_diagnose_change_nothing(node: Machine) -> None:
    """Traced from outside: no file is opened for writing but pipes and /dev/null, none made."""
    calls = "openat,open,creat,unlink,unlinkat,rename,renameat2,mkdir,mkdirat,chmod,fchmodat,bind"
    trace = node.directory / "trace"
    words = node._enter("/usr/bin/env", "-i", "PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin")
    traced = ("nodeagent", "diagnose", "--json")
    host.run(
        "strace",
        "-f",
        "-qq",
        "-o",
        trace,
        "-e",
        f"trace={calls}",
        *words,
        *traced,
        timeout_s=120,
        check=False,
    )
    lines = trace.read_text("utf-8", "replace").splitlines()
    assert len(lines) > 100
    ours = lines[next(at for at, line in enumerate(lines) if "/opt/nodeagent" in line) :]
    writes = [
        line
        for line in ours
        if re.search(
            r"O_(?:WRONLY|RDWR|CREAT|TRUNC|APPEND)|^\d+ +(?:unlink|rename|mkdir|chmod|creat|bind)",
            line,
        )
        and "/dev/null" not in line
        and "O_TMPFILE" not in line  # the probe of a disk: a file that never has a name
        and "NETLINK" not in line
        and "sun_path=@" not in line  # systemctl names its end of the call
        # urllib3 sees by a socket that it closes at once whether this machine has IPv6.
        and "htons(0)" not in line
        and "ENOENT" not in line
    ]
    assert writes == []
