"""`logs` for a million lines, for a burst while the user does not read, and for many scripts."""

from __future__ import annotations

import re
import sys

import pytest

from tests.lab.rig.host import wait_until
from tests.lab.scenarios.volumes import CREATE, Owner
from tests.lab.standins.laptop import Background
from tests.unit.core.log_samples import KEY, ORDINARY_LINES, seeded_lines

TIMEOUT_S = 240
BURST = 200_000
NUMBERED = "seq {} {}"
LONG_NUMBERED = f"{NUMBERED} | sed 's/$/ {'x' * 100}/'"
#: Runs a command, and prints its processor time in s and its peak memory in KiB.
MEASURED = (
    f"{sys.executable} -c 'import os, sys; "
    "_, status, used = os.wait4(os.spawnvp(os.P_NOWAIT, sys.argv[1], sys.argv[1:]), 0); "
    "print(used.ru_utime + used.ru_stime, used.ru_maxrss, file=sys.stderr); sys.exit(status > 0)'"
)


class Writer:
    """A service on server2 that has logged `0`, and then logs what the test asks for."""

    def __init__(self, owner: Owner, name: str, options: str = "") -> None:
        self.node, self._name = owner["server2"], name
        options += " --constraint node.hostname==server2 --stop-signal KILL"
        self.node.sh(f"{CREATE} --name {name} {options} shop:1.0 sh -c 'echo 0; exec sleep 1d'")
        listed = f"docker ps --quiet --filter label=com.docker.swarm.service.name={name}"
        self.container = wait_until(lambda: self.node.sh(listed).strip(), TIMEOUT_S, name)
        last_line = f"nodeagent logs demo {name} --lines 1"
        wait_until(lambda: " 0\n" in owner.laptop.type(last_line), TIMEOUT_S, "its first line")

    def write(self, command: str) -> None:
        """Log the output of a command, and then `end`."""
        stdout = f"docker exec --interactive {self.container} sh -c 'cat >/proc/1/fd/1'"
        self.node.sh(f"({command}; echo end) | {stdout}", timeout_s=TIMEOUT_S)
        last_line = f"docker logs --tail 1 {self.container}"
        wait_until(lambda: self.node.sh(last_line).strip() == "end", TIMEOUT_S, "the last line")

    def __enter__(self) -> Writer:
        return self

    def __exit__(self, *_exception: object) -> None:
        self.node.sh(f"docker service rm {self._name}")


def texts(output: str) -> list[str]:
    return [line.split(":", 2)[2][3:] for line in output.split("\n")[:-1]]


def numbers(lines: list[str]) -> list[int]:
    return [int(line.partition(" ")[0]) for line in lines if line != "end"]


def peak_kib(status: str) -> int:
    return max(map(int, re.findall(r"VmHWM:\s*(\d+)", status)))


def test_a_million_lines_arrive_in_order_in_constant_memory(owner):
    laptop, usage = owner.laptop, []
    peaks = "for pid in $(pgrep {}); do grep VmHWM /proc/$pid/status || :; done"
    with Writer(owner, "million") as writer:
        follower = Background.start(laptop, "million", "nodeagent logs demo million --follow")
        follower.wait_for(" 0\n")
        for first, last in ((1, 100_000), (100_001, 1_000_000)):
            writer.write(NUMBERED.format(first, last))
            follower.wait_for(rf" {last}\n.* end\n")
            said = laptop.must(f"{MEASURED} nodeagent logs demo million --since 1d >all")
            for output in ((laptop.home / "all").read_text(), follower.read()):
                assert numbers(texts(output)) == list(range(last + 1))
            seconds, kib = map(float, said.split()[:2])
            on_laptop = peak_kib(laptop.must(peaks.format(f"-g {follower.read('pid').strip()}")))
            on_node = peak_kib(writer.node.sh(peaks.format("-f '^python3 -I'")))
            usage.append((seconds, kib, on_laptop, on_node))
        follower.interrupt()
    print("s, KiB; KiB of --follow on the laptop and on the node:", usage)
    assert follower.read("err") == ""
    (few_s, *few_kib), (many_s, *many_kib) = usage
    assert many_s < 12 * few_s
    assert all(many < 1.25 * few for few, many in zip(few_kib, many_kib, strict=True))


@pytest.mark.parametrize(
    ("name", "options", "may_skip"),
    [
        ("default", "", False),
        ("small", "--log-driver json-file --log-opt max-size=2m --log-opt max-file=3", False),
        ("local", "--log-driver local", False),
        ("tiny", "--log-driver local --log-opt max-size=20k --log-opt max-file=2", True),
    ],
)
def test_a_burst_is_complete_or_its_loss_is_reported(owner, name, options, may_skip):
    """The user reads nothing until the burst is over. The Engine itself skips tiny files."""
    laptop = owner.laptop
    reader = f"(head -1; until test -e {name}.go; do sleep 0.2; done; cat)"
    with Writer(owner, name, options) as writer:
        command = f"(nodeagent logs demo {name} --follow | {reader})"
        follower = Background.start(laptop, name, command)
        follower.wait_for(" 0\n")
        docker = f"docker logs --follow {writer.container} >/root/{name}"
        writer.node.sh(f"systemd-run sh -c '{docker}'")
        wait_until(lambda: writer.node.peek(f"/root/{name}"), TIMEOUT_S, "docker logs")
        writer.write(LONG_NUMBERED.format(1, BURST))
        (laptop.home / f"{name}.go").touch()
        follower.wait_for(" end\n")
        ours = numbers(texts(follower.read()))
        if may_skip and len(ours) <= BURST:
            follower.wait_for(f"lines of {name}.1 on server2 may be missing", "err")
        follower.interrupt()
        print(f"{len(ours)} lines; docker logs: {writer.node.sh(f'wc -l </root/{name}')}")
    if not may_skip:
        assert ours == list(range(BURST + 1))
        assert follower.read("err") == ""
    scripts = "pgrep -f '^python3 -I|^journalctl -f' || :"
    wait_until(lambda: not writer.node.sh(scripts), TIMEOUT_S, "the scripts on the node to end")


@pytest.mark.parametrize("driver", ["json-file", "local", "journald"])
def test_lines_in_many_scripts_arrive_unchanged(owner, driver):
    lines = [*ORDINARY_LINES, *seeded_lines(3, 2000), "ж" * 20_000, "x" * 100_000]
    with Writer(owner, driver, f"--log-driver {driver}") as writer:
        writer.node.write("/root/lines", "".join(f"{line}\n" for line in [*KEY, *lines]))
        writer.write("cat /root/lines")
        owner.laptop.must(f"nodeagent logs demo {driver} --since 1d >lines")
    key = [KEY[0], *["[redacted]"] * (len(KEY) - 2), KEY[-1]]
    assert texts((owner.laptop.home / "lines").read_text()) == ["0", *key, *lines, "end"]
