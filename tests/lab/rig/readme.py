"""Runs the README's commands, word for word, on a Debian with nothing but what they install.

`sudo .venv/bin/python -m tests.lab.rig.readme bookworm` runs the commands under "Try it and test
it", and types `nodeagent diagnose` into the shell that one of them opens. With
`--only 'make (demo|enter)'` it runs those that match, and the first one, which installs what the
others need.
"""

from __future__ import annotations

import argparse
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from tests.lab.rig import host, images
from tests.lab.rig.flavours import apt_options, debian_mirror

PROJECT = Path(__file__).parents[3]
#: What is typed into the shell of a machine, and what the shell prints if `diagnose` finds nothing.
TYPED = "nodeagent diagnose --wait --timeout 60\necho it ended with $?\nexit\n"
CLEAN = "it ended with 0"
#: A script that runs /root/commands with the directory $0 as the root. /dev, /sys and the network
#: are the box's; processes, mounts and /run are its own.
ENTER = """
set -e
mount --bind "$0" "$0" # systemd-nspawn moves its root, which has to be a mount for that
for each in dev sys; do mount --rbind /$each "$0/$each"; done
mount -t proc proc "$0/proc"
mount -t tmpfs tmpfs "$0/run"
# Not chroot alone: who enters this namespace, as `docker exec` does, would see the box's root.
cd "$0"
pivot_root . mnt
exec chroot . /bin/sh -ec 'umount --lazy /mnt; exec /bin/sh -e /root/commands'
"""


def commands() -> list[str]:
    """The lines of code under "Try it and test it", without their comments."""
    text = (PROJECT / "README.md").read_text("utf-8").partition("\n## Try it and test it\n")[2]
    blocks = re.findall(r"```console\n(.*?)```", text.partition("\n## ")[0], re.DOTALL)
    return [line.partition("  #")[0].rstrip() for line in "".join(blocks).splitlines()]


def copy_project(target: Path) -> None:
    """Copy this checkout, without what its commands have made."""
    anywhere = shutil.ignore_patterns(".git", ".venv", ".*_cache", "dist", "__pycache__")

    def left_out(directory: str, names: list[str]) -> set[str]:
        return anywhere(directory, names) | ({"build"} if Path(directory) == PROJECT else set())

    shutil.copytree(PROJECT, target, symlinks=True, ignore=left_out)


def bare(suite: str, root: Path) -> None:
    """Make a minimal Debian in the directory `root`, with this project in /root/nodeagent.

    It reaches the servers of apt and pip as the box does.
    """
    host.prepare()
    mirror = debian_mirror()
    options = [f"--aptopt={option}" for option in apt_options()]
    command = ["mmdebstrap", "--variant=minbase", "--mode=root", "--format=directory", *options]
    host.run(*command, suite, root, mirror.line(suite), timeout_s=900)
    copy_project(root / "root/nodeagent")
    for name in ("/etc/resolv.conf", "/etc/hosts"):
        shutil.copy(name, root / name[1:])
    if authorities := os.environ.get("PIP_CERT"):
        shutil.copy(authorities, root / "etc/pip-cert.pem")


def script(lines: Sequence[str]) -> str:
    """A shell script that prints each command and runs it; `make enter` gets `TYPED` as input."""
    script_lines = ["cd /root/nodeagent"]
    for line in lines:
        script_lines.append(f"echo {shlex.quote(f'$ {line}')}")
        if line.startswith("make enter"):
            script_lines.append(f"printf %s {shlex.quote(TYPED)} | {line}")
        else:
            script_lines.append(f"{line} </dev/null")
    return "\n".join((*script_lines, ""))


def follow(suite: str, only: str = "") -> str:
    """Run the commands on Debian's `suite`, print what they print, and return that.

    `only` is a regular expression for all commands but the first. Raises `CalledProcessError` if
    one of them fails.
    """
    first, *others = commands()
    directory = images.lab_dir().with_name(f"nodeagent-readme-{os.getpid()}")
    directory.mkdir()
    with tempfile.TemporaryDirectory(dir=directory, ignore_cleanup_errors=True) as scratch:
        root = Path(scratch) / suite
        bare(suite, root)
        chosen = [first, *(line for line in others if re.search(only, line))]
        (root / "root/commands").write_text(script(chosen))
        environment = {
            "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
            "HOME": "/root",
            "TERM": "dumb",
            # A lab of another name than the box's own, whose cgroups it would take for its own.
            "NODEAGENT_LAB_DIR": f"/var/tmp/{directory.name}",
            **({"PIP_CERT": "/etc/pip-cert.pem"} if "PIP_CERT" in os.environ else {}),
        }
        # By these namespaces, all processes and mounts end with the first process.
        unshare = ["unshare", "--mount", "--pid", "--fork", "--kill-child"]
        command = [*unshare, "sh", "-c", ENTER, str(root)]
        output = []
        with subprocess.Popen(
            command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        ) as running:
            assert running.stdout
            for line in running.stdout:
                sys.stdout.write(line)
                output.append(line)
    host.remove_tree(directory)
    if running.returncode:
        raise subprocess.CalledProcessError(running.returncode, command, "".join(output))
    return "".join(output)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m tests.lab.rig.readme", description=__doc__)
    parser.add_argument("suite", nargs="+", help="bookworm, trixie")
    parser.add_argument("--only", default="", metavar="PATTERN")
    args = parser.parse_args()
    for suite in args.suite:
        output = follow(suite, args.only)
        if "make enter" in output and CLEAN not in output:
            sys.exit(f"{suite}: diagnose found something")
        print(f"{suite}: done")
