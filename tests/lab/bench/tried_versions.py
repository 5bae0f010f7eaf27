"""Writes docs/tested-versions.md for `make tried`: systems, versions and providers' set-ups."""

from __future__ import annotations

import json
import os
import re
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from nodeagent.spec.keys import NEW_CONSUL_IMAGE
from tests.lab.clusters import cluster
from tests.lab.rig import host, images
from tests.lab.rig.host import LabError, run
from tests.lab.rig.lab import Machine

RESULTS = cluster.PROJECT / "docs/tried.json"
SETUP_RESULTS = cluster.PROJECT / "docs/tried-setups.json"
GATE_RESULTS = cluster.PROJECT / "docs/tried-gate.json"
PAGE = cluster.PROJECT / "docs/tested-versions.md"
IS_WRITING = os.environ.get("NODEAGENT_TRIED") == "write"  # as in `make tried`
HAS_GATE_PASSED = os.environ.get("NODEAGENT_TRIED") == "gate"  # as in `make tried-gate`
HEAD = (
    "# Tested versions\n\n"
    "The table shows which distributions and which versions of Docker and Consul nodeagent has "
    "been tested with, and when. In each test, a new machine became a ready node from its "
    "user-data alone, and then went through a change of Docker's options and a reboot.\n"
)
GATE_HEAD = (
    "## The whole test suite\n\n"
    "Every commit passes the whole test suite on Debian's packages. The suite has also passed with "
    "the following versions on its Debian 13 machines. Docker ran with Debian's containerd, and "
    "was not installed from Docker's packages.\n"
)
SETUPS_HEAD = (
    "## Rented machines\n\n"
    "No test has run at a provider. The lab imitates the following set-ups on Debian, in the "
    "campaign `rented_machines`. Unless its row says otherwise, a set-up runs on Debian 13 and "
    "x86-64, in containers with systemd. Each test runs `bootstrap`, which includes the "
    "[self-test](troubleshooting.md#the-self-test).\n"
)
#: The set-up and how it is tested, by the name of its file in tests/campaigns/rented_machines.
SETUPS = {
    "oracle": (
        "Oracle Cloud's firewall",
        "Lab machines with the iptables rules of Oracle Cloud's Ubuntu images, not machines at "
        "Oracle Cloud. `bootstrap` refuses two such machines. After its printed fix, a service "
        "answers on both, even after a reboot.",
    ),
    "routed_address": (
        "/32 addresses, as at Hetzner",
        "Two nodes with a public and a private /32 address each, and an MTU of 1450 in the private "
        "network. A service answers, and its overlay traffic crosses the gateway. The addresses "
        "are static, not from DHCP.",
    ),
    "netplan": (
        "netplan",
        "Two nodes in User-Mode Linux, with Debian's netplan and with encryption. After a change "
        "with `netplan apply`, and a restart of systemd-networkd, names resolve and the service "
        "answers through `ingress`, even while the agents are paused.",
    ),
    "python": (
        "Python 3.12, as in Ubuntu 24.04",
        "A server, and a worker from user-data, whose `python3` is conda-forge's 3.12. A service "
        "answers on both.",
    ),
    "arm64": (
        "arm64",
        "One node that QEMU emulates, with Debian's arm64 kernel, Docker and Consul, and "
        "`bootstrap` on x86-64. A service answers through `ingress`. Real hardware and traffic "
        "between arm64 nodes are not tested.",
    ),
    "apparmor": (
        "AppArmor",
        "One node that QEMU emulates, with the kernel, Docker and profiles of Debian sid. A "
        "service answers under the enforced profile `docker-default`, and can signal its child "
        "process. The profile for `wg` is enforced too, but most of sid's other profiles "
        "are not. Ubuntu's kernels and profiles are not tested.",
    ),
}
WORKFLOW = (
    "The GitHub Actions workflow `.github/workflows/ubuntu.yml` makes one-node clusters of "
    "GitHub's runners with Ubuntu 22.04, Ubuntu 24.04 and arm64. It has never run on GitHub. The "
    "lab runs its script on Debian."
)
TAIL = (
    "`make tried` runs the tests and generates this page. [tried.json](tried.json) and "
    "[tried-setups.json](tried-setups.json) also record the commit that was tested."
)

#: By distribution and Engine, then by Consul's version: the day, a space, and the commit.
Table = Mapping[str, Mapping[str, str]]


def note(machine: Machine) -> None:
    """Record what this ready node runs, and write the page, in a run that is to write it.

    Raises `LabError` if the program has changes that are in no commit.
    """
    if not IS_WRITING:
        return
    system = machine.sh('. /etc/os-release; echo "$PRETTY_NAME"')
    engine = _engine_version(machine)
    consul = images.CONSUL_VERSION  # Consul's API leaves out a suffix such as -dev
    table = _load(RESULTS)
    table.setdefault(f"{system}, Engine {engine}", {})[consul] = _day_and_commit()
    _save(RESULTS, table)


def note_gate(machine: Machine) -> None:
    """Like `note`, in a run that follows a gate which has passed on the same programs."""
    if not HAS_GATE_PASSED:
        return
    versions = f"{_engine_version(machine)} | {image_store(machine)} | {images.CONSUL_VERSION}"
    _save(GATE_RESULTS, {**_load(GATE_RESULTS), versions: _day_and_commit()})


def image_store(machine: Machine) -> str:
    """Return where a machine's Engine keeps images: `containerd` or `classic`."""
    status = machine.sh("docker info --format '{{.DriverStatus}}'")
    return "containerd" if "io.containerd.snapshotter" in status else "classic"


def note_setup(name: str) -> None:
    """Like `note`, for one of `SETUPS` whose test has passed."""
    if name not in SETUPS:
        raise LookupError(f"SETUPS has no row for {name}")
    if IS_WRITING:
        _save(SETUP_RESULTS, {**_load(SETUP_RESULTS), name: _day_and_commit()})


def page() -> str:
    """The text of docs/tested-versions.md, for the recorded results."""
    versions, gates = _versions(_load(RESULTS)), _gates(_load(GATE_RESULTS))
    parts = [versions, gates, _setups(_load(SETUP_RESULTS)), WORKFLOW, TAIL]
    return "\n\n".join(filter(None, parts)) + "\n"


def _engine_version(machine: Machine) -> str:
    return machine.sh("docker version --format '{{.Server.Version}}'").partition("+")[0]


def _day_and_commit() -> str:
    git = ("git", "-C", cluster.PROJECT)
    if run(*git, "status", "--porcelain", "--", "nodeagent").stdout:
        raise LabError("nodeagent/ has changes that are in no commit: the table would name none")
    commit = run(*git, "rev-parse", "--short=7", "HEAD").stdout.strip()
    return f"{time.strftime('%F')} {commit}"


def _load(path: Path) -> dict[str, Any]:
    return dict(json.loads(path.read_text("utf-8"))) if path.exists() else {}


def _save(path: Path, results: Mapping[str, object]) -> None:
    host.write_atomically(path, json.dumps(results, indent=1, sort_keys=True) + "\n")
    host.write_atomically(PAGE, page())


def _cell(result: str) -> str:
    day = result.partition(" ")[0]
    return f"passed on {day}" if day else "not tested"


def _gates(results: Mapping[str, str]) -> str:
    if not results:
        return ""
    lines = [GATE_HEAD, "| Docker | image store | Consul | result |", "|---|---|---|---|"]
    lines += [f"| {row} | {_cell(results[row])} |" for row in sorted(results, key=_numbers)]
    lines.append("\n`make tried-gate` adds a row, and [its commit](tried-gate.json).")
    return "\n".join(lines)


def _setups(results: Mapping[str, str]) -> str:
    lines = [SETUPS_HEAD, "| set-up | test | how | result |", "|---|---|---|---|"]
    for name, (title, how) in SETUPS.items():
        result = _cell(results.get(name, ""))
        lines.append(f"| {title} | `test_{name}.py` | {how} | {result} |")
    return "\n".join(lines)


def _versions(table: Table) -> str:
    consuls = sorted({consul for row in table.values() for consul in row}, key=_numbers)
    headings = ["distribution", "Docker", *(f"Consul {consul}" for consul in consuls)]
    lines = [HEAD, f"| {' | '.join(headings)} |", "|" + "---|" * len(headings)]
    for row in sorted(table, key=lambda name: _numbers(name.partition(", Engine ")[2])):
        distribution, _, engine = row.partition(", Engine ")
        cells = [_cell(table[row].get(consul, "")) for consul in consuls]
        lines.append(f"| {distribution} | {engine} | {' | '.join(cells)} |")
    newest = NEW_CONSUL_IMAGE.partition(":")[2]
    if newest not in consuls:
        why = "[why](faq.md#why-has-the-default-consul-version-not-been-tested)"
        lines.append(f"\nNew clusters run Consul {newest}, which has not been tested ({why}).")
    if not any(row.startswith("Ubuntu") for row in table):
        lines.append("\nUbuntu 22.04 and newer meet the requirements, but have not been tested.")
    return "\n".join(lines)


def _numbers(version: str) -> list[int]:
    """What versions are sorted by."""
    return [int(number) for number in re.findall(r"\d+", version)]
