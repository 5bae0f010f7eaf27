"""Releases of nodeagent from other commits than this tree: built, and installed on machines."""

from __future__ import annotations

import platform
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.lab import cluster, images
from tests.lab.host import LabError, Waiting, run, wait_until
from tests.lab.lab import Lab, Machine

#: The first release; what its nodes have stored opens in every later one.
FIRST = "0d1c726f479168ed5e78b2aaa662a5005eb7d91f"
#: The second, the first that updates clusters and has containers in Consul.
SECOND = "eb0d09aaeb518b691b7d0eaa4dd4836455c52b43"
#: The third, 0.2.0.
THIRD = "3b6f613289423273b21e2bf9fe993b1dfc8d7ea5"
#: Nodes update themselves only to a higher version, and this tree may still have the third's. So
#: the third is built with this number where its nodes are to do that.
BEFORE_THIS_TREE = "0.1.99"


def of(commit: str, version: str = "") -> Path:
    """The self-contained file of a commit, built by that commit's own script.

    With `version`, it says that it is this one. Raises `LabError` if this clone does not have the
    commit.
    """
    git = ("git", "-C", str(cluster.PROJECT))
    if subprocess.run([*git, "cat-file", "-e", f"{commit}^{{commit}}"], check=False).returncode:
        raise LabError(f"no commit {commit[:7]} in this clone: git fetch --unshallow")
    cluster.release()

    def build(part: Path) -> None:
        with tempfile.TemporaryDirectory() as scratch:
            run("sh", "-c", f'{" ".join(git)} archive {commit} | tar -x -C "$0"', scratch)
            if version:
                about = Path(scratch, "nodeagent/__init__.py")
                text = re.sub('__version__ = ".*"', f'__version__ = "{version}"', about.read_text())
                about.write_text(text, "utf-8")
                with Path(scratch, "CHANGELOG.md").open("a", encoding="utf-8") as changelog:
                    changelog.write(f"\n## [{version}]\n")  # no release is made without that
            # Its dependencies are those of today, and are not fetched again.
            run("cp", "-a", cluster.PROJECT / "build", f"{scratch}/build", timeout_s=60)
            command = (sys.executable, "tools/build_release.py", platform.machine())
            run(*command, cwd=Path(scratch), timeout_s=900)
            (release,) = Path(scratch, "dist").glob("*.pyz")
            run("cp", release, part)

    kind = f"release-as-{version}" if version else f"release-{commit[:7]}"
    return images.stored(kind, [commit, version, platform.machine()], build, ".pyz")


def source(lab: Lab, release: Path) -> dict[str, str]:
    """The key `agent` of the cluster file of machines that get this release from the lab."""
    return {"url": lab.serve(release), "sha256": cluster.digest(release)}


def version_on(machine: Machine) -> str:
    """The version of its command `nodeagent`, without the build."""
    return machine.run("nodeagent", "--version").stdout.split()[1]


def install(lab: Lab, machine: Machine, release: Path) -> None:
    """Install a release as docs/operations.md says; returns when its agent has a ready node."""
    pid = cluster.status(machine)["pid"]
    url = lab.serve(release, "other.pyz")
    machine.sh(f"curl -sSfo other.pyz {url}; python3 other.pyz install", timeout_s=120)

    def is_replaced() -> bool | Waiting:
        return cluster.status(machine).get("pid") != pid or Waiting("the former one is there")

    wait_until(is_replaced, 60, f"{machine.name}'s other agent")
    cluster.wait_ready([machine])
