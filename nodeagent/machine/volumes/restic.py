"""Runs restic on one repository. It works with every version from Debian 11's 0.11 on."""

from __future__ import annotations

import json
import re
import shlex
import time
import urllib.parse
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from nodeagent.core import json_text
from nodeagent.core.durations import DAY_S
from nodeagent.core.errors import CommandFailed, HostError, Secret
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.json_view import JsonView, attribute, number, text, texts
from nodeagent.core.redaction import REDACTED, is_secret_name, redact
from nodeagent.machine.docker.timestamps import read_time
from nodeagent.machine.process.subprocesses import run_to_end

TIMEOUT_S = DAY_S  # for a transfer; the next attempt does not repeat what this one has sent
OPEN_TIMEOUT_S = 60  # since 0.17, restic retries each request for a quarter of an hour
_SOME_FILES_UNREAD = 3  # the exit code of a backup that has made its snapshot nevertheless
_BUCKET_THEN_PATH = ("b2", "azure", "gs", "swift")  # their addresses are KIND:BUCKET:PATH
_SYSTEM_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


class Snapshot(JsonView):
    """One entry of `restic snapshots --json`."""

    id = text("id")
    taken_at = attribute("time", read_time)
    tags = texts("tags")


class BackupResult(JsonView):
    """The summary of `restic backup --json`."""

    snapshot_id = text("snapshot_id")
    size = number("total_bytes_processed")


class _Statistics(JsonView):
    size = number("total_size")


@frozen_dataclass
class Restic:
    """A repository, and what opens it. Every method raises HostError."""

    address: str
    password: Secret
    variables: Mapping[str, Secret]  # the credentials of the storage
    cache: Path
    ssh_options: tuple[str, ...] = ()  # for an address that begins with `sftp:`

    def prepare(self) -> None:
        """Remove the locks of processes that were killed; create the repository if it is new."""
        try:
            self._run("unlock", timeout_s=OPEN_TIMEOUT_S)
        except CommandFailed as error:
            try:
                self._run("init", timeout_s=OPEN_TIMEOUT_S)  # which never replaces a repository
            except CommandFailed as init_error:
                is_there = "already" in init_error.output
                raise (error if is_there else init_error) from None

    def back_up(
        self, path: Path, host: str, at: float, tags: Iterable[str]
    ) -> tuple[BackupResult, bool]:
        """Store a file or directory under its last name; also return whether all could be read."""
        timestamp = time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(at))
        options = [f"--host={host}", f"--time={timestamp}", *(f"--tag={tag}" for tag in tags)]
        code, output = self._call(
            *("backup", "--json", "--quiet", "--cleanup-cache", *options, "--", path.name),
            directory=path.parent,
            allowed_codes=(0, _SOME_FILES_UNREAD),
        )
        result = BackupResult(self._last_json(output))
        if not result.snapshot_id:
            raise HostError("run", "restic backup", "it names no snapshot")
        return result, code == 0

    def add_tag(self, tag: str, snapshot_ids: Sequence[str]) -> None:
        self._run("tag", f"--add={tag}", *snapshot_ids)

    def forget(self, keep_options: Sequence[str]) -> None:
        """Apply a policy to each set of snapshots with the same tags, and free their space."""
        self._run("forget", "--quiet", "--group-by=tags", "--prune", *keep_options)

    def snapshots(self) -> list[Snapshot]:
        listed = self._last_json(self._run("snapshots", "--json", "--no-lock"))
        return [Snapshot(each) for each in listed] if isinstance(listed, list) else []

    def size(self, snapshot: Snapshot) -> int:
        """Return how many bytes a restore of this snapshot writes."""
        output = self._run("stats", "--json", "--no-lock", snapshot.id)
        return _Statistics(self._last_json(output)).size

    def restore(self, snapshot: Snapshot, directory: Path) -> None:
        errors = self._run("restore", "--no-lock", f"--target={directory}", snapshot.id)
        if count := re.search(r"There were \d+ errors", errors):  # 0.11 exits with 0 then
            raise HostError("run", "restic restore", count[0].lower())

    def _run(self, *arguments: str, timeout_s: float = TIMEOUT_S) -> str:
        return self._call(*arguments, timeout_s=timeout_s)[1]

    def _call(
        self,
        *arguments: str,
        directory: Path = Path("/"),
        timeout_s: float = TIMEOUT_S,
        allowed_codes: Sequence[int] = (0,),
    ) -> tuple[int, str]:
        """Return the exit code and the output. Secrets are in no argument, which all can read."""
        environment = {
            "PATH": _SYSTEM_PATH,
            "HOME": "/root",
            **{name: value.reveal() for name, value in self.variables.items()},
            "TZ": "UTC",
            "RESTIC_REPOSITORY": self.address,
            "RESTIC_PASSWORD": self.password.reveal(),
            "RESTIC_CACHE_DIR": str(self.cache),
        }
        command = ["restic", *_sftp_options(self.address, self.ssh_options), *arguments]
        name = f"restic {arguments[0]}"
        result = run_to_end(name, command, timeout_s, environment=environment, directory=directory)
        if result.returncode not in allowed_codes:
            raise CommandFailed(name, result.returncode, self._cause(result.stderr))
        return result.returncode, result.stdout

    def _cause(self, errors: str) -> str:
        """Return the lines that say why restic has failed, without the credentials."""
        for name, value in self.variables.items():
            if is_secret_name(name) and value.reveal():
                errors = errors.replace(value.reveal(), REDACTED)
        lines = [_plain_message(line) for line in errors.splitlines() if line.strip()]
        of_ssh = [line for line in lines if line.startswith("subprocess ")][-1:]
        fatal = [line for line in lines if re.search("^Fatal: |already locked", line)][:1]
        return redact("; ".join([*of_ssh, *(fatal or lines[:1])])).replace("Fatal: ", "")

    @staticmethod
    def _last_json(output: str) -> object:
        try:
            return json_text.parse_response(output.strip().rpartition("\n")[2])
        except ValueError as error:
            raise HostError("run", "restic", f"unclear answer: {error}") from error


def _plain_message(line: str) -> str:
    """With `--json`, restic 0.18 and later write their errors as JSON, too."""
    try:
        return str(json.loads(line)["message"])
    except (ValueError, KeyError, TypeError):
        return line


def address_below(address: str, name: str) -> str:
    """Return the address of the repository `name` in the directory that `address` names."""
    if address.partition(":")[0] in _BUCKET_THEN_PATH and address.count(":") == 1:
        return f"{address}:/{name}"
    return f"{address}{name}" if address.endswith((":", "/")) else f"{address}/{name}"


def _sftp_options(address: str, ssh_options: Sequence[str]) -> list[str]:
    """Before 0.16.1, ssh can be given options only by replacing its whole command line."""
    if not address.startswith("sftp:") or not ssh_options:
        return []
    if address.startswith("sftp://"):
        destination = f"ssh://{urllib.parse.urlsplit(address).netloc}"
    else:
        destination = address.split(":")[1]
    command = shlex.join(["ssh", *ssh_options, destination, "-s", "sftp"])
    return [f"--option=sftp.command={command}"]
