"""Runs restic on one repository, on this machine or on another one over SSH.

All versions from 0.11, which Debian 11 ships, are supported.
"""

from __future__ import annotations

import contextlib
import json
import platform
import re
import secrets
import shlex
import tempfile
import time
import urllib.parse
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import field
from pathlib import Path
from typing import IO

from nodeagent.core import json_text, paths
from nodeagent.core.errors import CommandFailed, HostError, Secret
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.json_records import JsonView, attribute, number, text, texts
from nodeagent.core.quantities import DAY_S, MINUTE_S, version_numbers
from nodeagent.core.redaction import REDACTED, is_secret_name, redact
from nodeagent.machine.docker.timestamps import read_time
from nodeagent.machine.volumes import restic_process

COMMAND_TIMEOUT_S = DAY_S  # for a transfer; the next attempt does not repeat what this one has sent
OPEN_TIMEOUT_S = 30  # since 0.17, restic retries each request for a quarter of an hour
#: restic calibrates its key derivation, for which a job of low priority waits on a busy node.
CREATE_TIMEOUT_S = 10 * MINUTE_S
LIST_TIMEOUT_S = 10 * MINUTE_S
STALE_LOCK_S = 30 * MINUTE_S  # restic internal/restic/lock.go; it renews its locks every 5 minutes
SPARSE_SINCE = (0, 15)  # `restore --sparse`
UPDATE_SINCE = (0, 17)  # `restore --delete`, which also downloads only what differs
SSH_KEY_FILE = "restic.ssh-key"
KNOWN_HOSTS_FILE = "restic.known_hosts"
# ssh must never prompt, and must exit if the server disappears.
_SSH_OPTIONS = ("-oBatchMode=yes", "-oConnectTimeout=20", "-oServerAliveInterval=20")
_SOME_FILES_UNREAD = 3  # restic's exit code if it created the snapshot anyway
_BUCKET_THEN_PATH = ("b2", "azure", "gs", "swift")  # their addresses are KIND:BUCKET:PATH
_PACKAGES_BY_KIND = {"sftp": {"ssh": "openssh-client"}, "rclone": {"rclone": "rclone"}}
_SYSTEM_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
# How the kernel, SFTP, rest-server, S3, B2, Google, Azure and Swift report a missing file. A failed
# DNS lookup and S3's answer to an unknown access key have similar wording.
_NO_REPOSITORY = re.compile(
    r"(?i)repository does not exist|unable to open config file: (?!.*(lookup|dial tcp|access key))"
    r".*(no such file|does ?n[o']t exist|\b404\b|not ?found)"
)


class NoRepository(CommandFailed):
    """The storage has answered that there is no repository at the address."""


class Snapshot(JsonView):
    """One entry of `restic snapshots --json`."""

    id = text("id")
    taken_at = attribute("time", read_time)
    tags = texts("tags")
    size = number("summary.total_bytes_processed", -1)  # restic records it since 0.17
    _paths = texts("paths")

    @property
    def name(self) -> str:
        """The name of the single file or directory that the snapshot contains."""
        return "".join(self._paths[:1]).rpartition("/")[2]


class BackupResult(JsonView):
    """The summary of `restic backup --json`."""

    snapshot_id = text("snapshot_id")
    size = number("total_bytes_processed")


class _Statistics(JsonView):
    size = number("total_size")


class _Lock(JsonView):
    renewed_at = attribute("time", read_time)
    hostname = text("hostname")
    pid = number("pid")

    @property
    def is_stale(self) -> bool:
        if self.hostname != platform.node():
            return time.time() - self.renewed_at > STALE_LOCK_S
        with contextlib.suppress(OSError):
            return not Path(f"/proc/{self.pid}/comm").read_text().startswith("restic")
        return True


@frozen_dataclass
class Restic:
    """A repository, with its password and credentials. Every method raises HostError."""

    address: str
    password: Secret
    # The credentials of the storage. A variable whose value is the name of a file gets its path.
    variables: Mapping[str, Secret] = field(default_factory=dict)
    files: Mapping[str, str] = field(default_factory=dict, repr=False)
    cache: Path | None = None
    scratch: Path | None = None  # for temporary files, instead of the system's default
    is_read_only: bool = False
    run_process: Callable[[restic_process.Call, IO[bytes]], restic_process.ResticOutcome] = (
        restic_process.run
    )

    # -- Writing

    def create(self) -> None:
        """Create the repository. Call this only after NoRepository.

        Up to 0.14, restic overwrites a repository that it cannot read.
        """
        self._run("init", timeout_s=CREATE_TIMEOUT_S)

    def remove_stale_locks(self) -> None:
        """Open the repository, and remove the locks of processes that were killed.

        A plain `restic unlock` sends SIGHUP to the process id in a lock, which may be another
        program's by now.
        """
        lock_ids = self._list("locks")
        if lock_ids and all(map(self._is_stale, lock_ids)):
            self._run("unlock", "--remove-all", timeout_s=OPEN_TIMEOUT_S)

    def _is_stale(self, lock_id: str) -> bool:
        try:
            output = self._run("cat", "--no-lock", "lock", lock_id, timeout_s=OPEN_TIMEOUT_S)
        except HostError:  # it was released meanwhile, or its process was killed while it wrote it
            return set(self._list("locks")) == {lock_id}
        return _Lock(_parse_json(output)).is_stale

    def try_writing(self) -> None:
        """Test write access, with a command that creates a lock and removes it again."""
        self._run("list", "snapshots", timeout_s=OPEN_TIMEOUT_S)

    def back_up(
        self,
        path: Path,
        host: str,
        at: float,
        tags: Iterable[str],
        parent_id: str = "",
        *,
        siblings: Sequence[str] = (),
    ) -> tuple[BackupResult, bool]:
        """Back up a file or directory under its base name; also return whether all was readable.

        Files that seem unchanged since the snapshot `parent_id` are not read again. `siblings` are
        the names of more files in the same directory.
        """
        timestamp = time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(at))
        options = [f"--host={host}", f"--time={timestamp}", *(f"--tag={tag}" for tag in tags)]
        options.append(f"--parent={parent_id}" if parent_id else "--force")
        code, output = self._call(
            *("backup", "--json", "--quiet", "--cleanup-cache", *options, "--", path.name),
            *siblings,
            directory=path.parent,
            allowed_codes=(0, _SOME_FILES_UNREAD),
        )
        result = BackupResult(_parse_json(_last_line(output)))
        if not result.snapshot_id:
            raise HostError("run", "restic backup", "it names no snapshot")
        return result, code == 0

    def add_tag(self, tag: str, snapshot_ids: Sequence[str]) -> None:
        self._run("tag", f"--add={tag}", *snapshot_ids)

    def forget(self, snapshot_ids: Sequence[str]) -> None:
        """Remove these snapshots, and free their space."""
        self._run("forget", "--quiet", "--prune", *snapshot_ids)
        if not set(snapshot_ids).isdisjoint(self._list("snapshots")):  # it may exit with 0 then
            raise HostError("run", "restic forget", "the storage has not removed the snapshots")

    # -- Reading

    def try_reading(self) -> None:
        """Fail within OPEN_TIMEOUT_S if the storage is unreachable. A transfer keeps retrying."""
        self._list("locks")

    def snapshots(self) -> tuple[list[Snapshot], list[str]]:
        """Return the snapshots, and the ids of those that restic cannot read and leaves out."""
        ids = self._list("snapshots")
        if not ids:
            return [], []
        output = self._run("snapshots", "--json", "--no-lock", timeout_s=LIST_TIMEOUT_S)
        listed = _parse_json(_last_line(output))
        snapshots = [Snapshot(each) for each in listed] if isinstance(listed, list) else []
        left_out = set(ids) - {snapshot.id for snapshot in snapshots}
        if left_out:  # they may have been forgotten meanwhile
            left_out &= set(self._list("snapshots"))
        return snapshots, sorted(left_out)

    def size(self, snapshot_id: str) -> int:
        """Return the size in bytes of the files in a snapshot, including holes."""
        output = self._run("stats", "--json", "--no-lock", snapshot_id, timeout_s=LIST_TIMEOUT_S)
        return _Statistics(_parse_json(_last_line(output))).size

    def check(self, part: int, parts: int) -> None:
        """Check the repository's structure, and read one part of its data, counted from 1."""
        self._run("check", "--quiet", "--no-lock", f"--read-data-subset={part}/{parts}")

    def version(self) -> tuple[int, ...]:
        found = re.search(r"\d+\.\d+", self._run("version"))
        return version_numbers(found[0]) if found else ()

    def restore(self, snapshot_id: str, directory: Path, *more_options: str) -> None:
        """Restore a snapshot and verify the files, because 0.11 silently skips damaged data."""
        options = ["--no-lock", "--verify", f"--target={directory}", *more_options]
        output = self._run("restore", *options, snapshot_id)
        if count := re.search(r"There were \d+ errors", output):  # 0.11 exits with 0 then
            raise CommandFailed("restic restore", 0, count[0].lower())

    def downloaded(self, snapshot_id: str, name: str) -> contextlib.AbstractContextManager[Path]:
        """Yield a temporary local copy of the file in a snapshot."""
        arguments = ("dump", "--no-lock", snapshot_id, f"/{name}")
        return temporary_file(name, lambda output: self._run_into(output, arguments))

    def read_into(self, arguments: Sequence[str], output: IO[bytes]) -> int:
        """Run a command that only reads, with output of any length."""
        return self._run_into(output, (*arguments, "--no-lock"))

    # -- Running restic

    def _list(self, kind: str) -> list[str]:
        """Return the ids of the locks or snapshots. Fails quickly if the storage is unreachable."""
        output = self._run("list", kind, "--no-lock", timeout_s=OPEN_TIMEOUT_S)
        return re.findall(r"^[0-9a-f]{64}$", output, re.MULTILINE)

    def _run(self, *arguments: str, timeout_s: float = COMMAND_TIMEOUT_S) -> str:
        return self._call(*arguments, timeout_s=timeout_s)[1]

    def _call(
        self,
        *arguments: str,
        directory: Path = Path("/"),
        timeout_s: float = COMMAND_TIMEOUT_S,
        allowed_codes: Sequence[int] = (0,),
    ) -> tuple[int, str]:
        """Return the exit code and the output."""
        try:
            with tempfile.TemporaryFile(dir=self.scratch) as output:
                code = self._run_into(output, arguments, directory, timeout_s, allowed_codes)
                output.seek(0)
                return code, output.read().decode("utf-8", "replace")
        except OSError as error:
            raise HostError("run", "restic", error) from error

    def _run_into(
        self,
        output: IO[bytes],
        arguments: Sequence[str],
        directory: Path = Path("/"),
        timeout_s: float = COMMAND_TIMEOUT_S,
        allowed_codes: Sequence[int] = (0,),
    ) -> int:
        """Run restic and return its exit code. Every restic command goes through this method."""
        name = f"restic {arguments[0]}"
        is_reading = "--no-lock" in arguments or arguments[0] == "version"
        if self.is_read_only and not is_reading:
            raise HostError("run", name, "a rehearsal writes nothing to the storage")
        outcome = self.run_process(self._prepare(arguments, directory, timeout_s), output)
        code, cause = outcome.exit_code, self._cause(outcome.errors)
        if code is None:
            raise HostError("run", name, f"no end within {timeout_s:g} s; {cause}".rstrip("; "))
        if code in allowed_codes:
            return code
        raise (NoRepository if _NO_REPOSITORY.search(cause) else CommandFailed)(name, code, cause)

    def _prepare(
        self, arguments: Sequence[str], directory: Path, timeout_s: float
    ) -> restic_process.Call:
        """Build the call. Secrets are never passed as arguments, which every user can read."""
        files_directory = f"{paths.RESTIC_FILES_PREFIX}{secrets.token_hex(8)}"
        variables = {name: value.reveal() for name, value in self.variables.items()}
        used = self.files.keys() & {SSH_KEY_FILE, KNOWN_HOSTS_FILE, *variables.values()}
        names = {file: file.replace("/", "_") for file in used}
        file_paths = {file: f"{files_directory}/{name}" for file, name in names.items()}
        environment = {
            "PATH": _SYSTEM_PATH,
            "HOME": "/root",
            **{name: file_paths.get(value, value) for name, value in variables.items()},
            "TZ": "UTC",
            "RESTIC_REPOSITORY": self.address,
            "RESTIC_PASSWORD": self.password.reveal(),
        }
        if self.scratch:
            environment["TMPDIR"] = str(self.scratch)
        cache = f"--cache-dir={self.cache}" if self.cache else "--no-cache"
        return restic_process.Call(
            command=["restic", cache, *_sftp_options(self.address, file_paths), *arguments],
            environment=environment,
            directory=str(directory),
            timeout_s=timeout_s,
            files_directory=files_directory,
            files={name: self.files[file] for file, name in names.items()},
        )

    def _cause(self, errors: str) -> str:
        """Return the lines that say why restic has failed, without the credentials."""
        for name, value in self.variables.items():
            if is_secret_name(name) and value.reveal():
                errors = errors.replace(value.reveal(), REDACTED)
        lines = [_plain_message(line) for line in errors.splitlines() if line.strip()]
        of_ssh = [line for line in lines if line.startswith("subprocess ")][-1:]
        fatal = [line for line in lines if re.search("^Fatal: |already locked", line)][:1]
        is_summary = not fatal or re.search(r"(contains|returned|were \d+) errors", fatal[0])
        first = lines[:1] if is_summary else []
        return redact("; ".join(dict.fromkeys([*of_ssh, *fatal, *first]))).replace("Fatal: ", "")


@contextlib.contextmanager
def temporary_file(name: str, write: Callable[[IO[bytes]], object]) -> Iterator[Path]:
    """Yield the path of a private file that `write` has filled, and remove it afterwards."""
    with tempfile.TemporaryDirectory(prefix="nodeagent-") as directory:
        with Path(directory, name).open("w+b") as file:
            write(file)
        yield Path(directory, name)


def _last_line(output: str) -> str:
    return output.strip().rpartition("\n")[2]


def _parse_json(output: str) -> object:
    try:
        return json_text.parse_response(output)
    except ValueError as error:
        raise HostError("run", "restic", f"unclear answer: {error}") from error


def packages_for(address: str) -> dict[str, str]:
    """Return the packages that restic needs for an address, by the program that each provides."""
    return {"restic": "restic", **_PACKAGES_BY_KIND.get(address.partition(":")[0], {})}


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


def _sftp_options(address: str, file_paths: Mapping[str, str]) -> list[str]:
    """Before 0.16.1, ssh can be given options only by replacing its whole command line."""
    if not address.startswith("sftp:"):
        return []
    ssh_options = list(_SSH_OPTIONS)
    if SSH_KEY_FILE in file_paths:
        ssh_options += ["-i", file_paths[SSH_KEY_FILE]]
    if KNOWN_HOSTS_FILE in file_paths:
        ssh_options.append(f"-oUserKnownHostsFile={file_paths[KNOWN_HOSTS_FILE]}")
    if address.startswith("sftp://"):
        destination = f"ssh://{urllib.parse.urlsplit(address).netloc}"
    else:
        destination = address.split(":")[1]
    command = shlex.join(["ssh", *ssh_options, destination, "-s", "sftp"])
    return [f"--option=sftp.command={command}"]
