"""The steps of a push on one node. It runs there: see machine/ssh/calls.py.

`present_spec` is the text that the node's spec must still have. The files in `paths.PUSH` are
written atomically, in an order that lets any computer resume the push after a kill at any instant.
"""

from __future__ import annotations

import hashlib
import os
import shutil
from collections.abc import Mapping
from pathlib import Path

from nodeagent.core import paths
from nodeagent.core.errors import Exit
from nodeagent.laptop.maintenance_on_node import undrain
from nodeagent.machine.linux.files import LocalFiles
from nodeagent.machine.ssh.login import RemoteResult
from nodeagent.machine.ssh.remote_programs import SUCCESS, read_text, run_to_end, staged

_EDITED = RemoteResult(Exit.BLOCKED, "", "its spec has been edited since this push began")
_files = LocalFiles()


def spec_digest(text: str) -> str:
    """Return the SHA-256 of a spec's file."""
    return hashlib.sha256(text.encode("utf-8", "replace")).hexdigest()


def read_spec() -> str:
    return read_text(paths.SPEC)


def record_serials(text: str) -> None:
    _record(paths.PUSH_SERIALS, text)


def begin_push(
    present_spec: str, old_spec: str, old_release: str, spec_to_validate: str | None
) -> RemoteResult:
    """Record what to roll back to."""
    if read_spec() != present_spec:
        return _EDITED
    if spec_to_validate is not None:
        with staged({"node.yaml": spec_to_validate}) as directory:
            result = run_to_end(paths.LAUNCHER, "validate", "node.yaml", directory=directory)
        if result.exit_code != 0:
            return result
    _record(paths.PUSH_OLD_RELEASE, old_release)
    _record(paths.PUSH_OLD_SPEC, old_spec)  # last, since it marks a push as under way
    return SUCCESS


def install_spec(present_spec: str, spec: str, release: str, secrets: str | None) -> RemoteResult:
    """Run `install` of the release in this file, or with "" of the installed release."""
    if read_spec() != present_spec:
        return _EDITED
    _record(paths.PUSH_INSTALLED, f"{read_text(paths.PUSH_INSTALLED)}{spec_digest(spec)}  -\n")
    files, words = {"node.yaml": spec}, ["install", "--spec", "node.yaml"]
    if secrets is not None:
        files["secrets.json"] = secrets
        words += ["--secrets", "secrets.json"]
    _files.remove_tree(paths.PUSH_UNPACKED)
    with staged(files) as directory:
        result = run_to_end(*program_of(release), *words, directory=directory)
    _files.remove_tree(paths.PUSH_UNPACKED)
    if result.exit_code != 0:
        return result
    # This waits for the restart that `install` has requested, so any later status is the new one.
    return run_to_end("systemctl", "start", paths.AGENT_UNIT)


def finish_push(present_spec: str, base: str | None, changed_json: str | None) -> RemoteResult:
    """Every push runs this last, so that no node is left drained."""
    _files.remove_tree(paths.PUSH_UNPACKED)
    result = undrain()
    if result.exit_code != 0:
        return result
    if read_spec() != present_spec:
        return _EDITED
    _files.make_private_directory(paths.PUSH)
    if changed_json is not None:
        _record(paths.PUSH_CHANGED, changed_json)
    _files.remove(paths.PUSH_OLD_SPEC)  # together with the new base, it would look like an edit
    result = run_to_end("sync", paths.PUSH)
    if result.exit_code != 0:
        return result
    _files.remove(paths.PUSH_INSTALLED)
    _files.remove(paths.PUSH_OLD_RELEASE)
    if base is not None:
        _record(paths.PUSHED_SPEC, base)
    return SUCCESS


def program_of(release: str) -> list[str]:
    """Return the words that run a release's file in place; for "", the installed release."""
    if not release:
        return [str(paths.LAUNCHER)]
    return ["env", f"SHIV_ROOT={paths.PUSH_UNPACKED}", "python3", release]


def install_nftables() -> RemoteResult:
    if not shutil.which("apt-get"):  # the agent then reports which package to install
        return SUCCESS
    apt = ("env", "DEBIAN_FRONTEND=noninteractive", "apt-get", "-q")
    run_to_end(*apt, "update")
    options = ("-y", "-o", "DPkg::Lock::Timeout=300", "--no-install-recommends")
    return run_to_end(*apt, *options, "install", "nftables")


def download_engine(package: str, files: Mapping[str, str]) -> RemoteResult:
    """Store switch_engine.py and the other files that it needs, and download the package."""
    _files.make_private_directory(paths.PUSH_SWITCH)
    for name, text in files.items():
        _files.write(paths.PUSH_SWITCH / name, text, 0o600)
    os.umask(0o022)
    return run_to_end("python3", "-B", paths.PUSH_SWITCH / "switch_engine.py", "download", package)


def switch_engine(package: str) -> RemoteResult:
    """Install the package in a unit, so that dpkg does not end with the SSH session."""
    log = paths.PUSH_SWITCH / f"errors.{os.getpid()}"
    result = run_to_end(
        *("systemd-run", "--quiet", "--wait", "--collect"),
        f"--property=StandardError=append:{log}",
        *("python3", "-B", paths.PUSH_SWITCH / "switch_engine.py", "install", package),
    )
    errors = result.errors + read_text(log)
    _files.remove(log)
    if result.exit_code > 1:
        errors = "the installation was interrupted"
    return RemoteResult(result.exit_code, "", errors)


def _record(path: Path, text: str) -> None:
    _files.make_private_directory(paths.PUSH)
    _files.write(path, text, 0o600)
