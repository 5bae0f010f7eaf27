"""Installs nodeagent on machines over SSH, from the files that user-data would contain."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Mapping, Sequence
from concurrent import futures
from pathlib import Path

from nodeagent.core import paths
from nodeagent.core.advice import Say
from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import HostError, SpecError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.progress import Progress
from nodeagent.core.redaction import redact
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh import installer_on_node
from nodeagent.laptop.ssh.messages import MAX_MESSAGE_LENGTH, failure_cause
from nodeagent.laptop.ssh.parallel import (
    INSTALL_TIMEOUT_S,
    LOGIN_TIMEOUT_S,
    READY_TIMEOUT_S,
    RETRY_S,
    in_parallel,
)
from nodeagent.laptop.ssh.readiness import PROGRESS_INTERVAL_S, StatusWatcher, progress_interval_s
from nodeagent.laptop.ssh.shell import CheckedShell
from nodeagent.laptop.user_data import StagedFile, parse_files, tar_archive
from nodeagent.machine import polling
from nodeagent.machine.protocols import Clock
from nodeagent.machine.ssh.remote_programs import run_nodeagent
from nodeagent.shared.engine_packages import PACKAGE_BY_SOURCE, Source
from nodeagent.spec.spec import Role

# cloud-init may still be installing packages, and would run the same script concurrently. The files
# are tested first because `cloud-init status` takes half a second even when it has finished. $1
# is the Engine's package, if the directory chooses one; it may be new since a failed attempt.
INSTALL_SCRIPT = f"""
! [ -e {paths.CLOUD_INIT_ENABLED} ] || [ -e {paths.CLOUD_INIT_RESULT} ] ||
    cloud-init status --wait >/dev/null || :
tar -x --no-same-owner -C / || exit
config={paths.USER_DATA_FILES}/bootstrap.json
[ -z "$1" ] || sed -i 's/"engine": "[^"]*"/"engine": "'"$1"'"/' $config
NODEAGENT_ATTENDED=1 exec sh {paths.CLOUD_INIT_SCRIPT}
"""
# Stores standard input as the file $1 if its SHA-256 is $2. Other machines request the file by that
# name, so an incomplete upload must never have it.
UPLOAD_SCRIPT = """
mkdir -p "${1%/*}" && cat >"$1.part" &&
echo "$2  $1.part" | sha256sum --check --quiet && mv "$1.part" "$1"
"""


@frozen_dataclass
class SshInstaller:
    """Uploads files and installs nodes; `say` prints a line of progress."""

    shell: CheckedShell
    clock: Clock
    say: Say
    watcher: StatusWatcher

    def upload(self, target: Target, file: Path, destination: Path, digest: str) -> None:
        """Upload a file with this SHA-256 to a machine, unless it is already there."""
        node = self.shell.node(target, operation="set up")
        if node.call(installer_on_node.has_upload, str(destination), digest):
            return
        self.say(Progress.of(target.name, f"send {file.name}"))
        content = file.read_bytes()
        result = self.shell.run_script(
            target.ssh,
            UPLOAD_SCRIPT,
            str(destination),
            digest,
            stdin=content,
            timeout_s=READY_TIMEOUT_S,
        )
        node.check(result)

    def install_all(
        self,
        targets: Sequence[Target],
        files: Mapping[str, Sequence[StagedFile]],
        sources: Mapping[str, Source],
    ) -> None:
        """Install these nodes in parallel, each from its entry in `files`.

        An entry in `sources` replaces the source of Docker in a node's files.

        A failure is printed immediately, but raised only when the other installations have
        finished, so that apt is not interrupted.
        """

        def install_one(target: Target) -> None:
            try:
                self.install(target, files.get(target.name, ()), sources.get(target.name))
            except HostError as error:
                if len(targets) > 1:  # otherwise the error itself follows at once
                    self.say(f"{target.name}: its installation has failed: {error.cause}")
                raise

        in_parallel(install_one, targets)

    def install(
        self, target: Target, files: Iterable[StagedFile], source: Source | None = None
    ) -> None:
        """Install a node from these files, and from any that an earlier call left behind.

        The agent starts while apt is still running, so its progress is reported in the meantime.
        """
        self.say(Progress.of(target.name, f"install nodeagent as a {target.role}"))
        content = tar_archive(files).reveal().encode("latin-1")
        with futures.ThreadPoolExecutor(1) as pool:
            installation = pool.submit(
                self.shell.run_script,
                target.ssh,
                INSTALL_SCRIPT,
                PACKAGE_BY_SOURCE[source] if source else "",
                stdin=content,
                timeout_s=INSTALL_TIMEOUT_S,
            )
            began = self.clock.monotonic()
            interval_s = 2 * PROGRESS_INTERVAL_S
            apt_error = ""
            while futures.wait([installation], timeout=interval_s).not_done:
                with contextlib.suppress(HostError):
                    apt_error = self._report_apt_error(target, apt_error)
                    status = self.watcher.read_status(target, wait_s=0.1)
                    self.watcher.report_progress(target, status)
                interval_s = 2 * progress_interval_s(self.clock.monotonic() - began)
            result = installation.result()
        if result.exit_code != 0:
            cause = failure_cause(result)
            hint = "fix that, and run this again"
            raise HostError("install nodeagent on", target.name, cause, hint)

    def _report_apt_error(self, target: Target, last_error: str) -> str:
        """Return apt's last error, and print it if it is new. The status may not show it."""
        output = self.shell.node(target).call(installer_on_node.apt_error)
        error = redact(one_line(output.strip()[:MAX_MESSAGE_LENGTH]))
        if error not in ("", last_error):
            self.say(f"{target.name}: apt tries again after: {error}")
        return error or last_error

    def fetch_user_data(self, server: Target, role: Role) -> str:
        """Return the user-data that a running server generates for new machines of this role.

        The server knows what has changed since the cluster was created: servers, keys and versions.
        Raises HostError if its answer is not user-data.
        """
        node = self.shell.node(server, timeout_s=READY_TIMEOUT_S, operation="set up")
        for _ in polling.attempts(self.clock, interval_s=RETRY_S, timeout_s=LOGIN_TIMEOUT_S):
            try:
                result = node.call(run_nodeagent, ("user-data", "--role", role))
                node.check(result)
                parse_user_data(result.output, server)
                return result.output
            except HostError as error:  # it may be starting
                failure = error
        raise failure


def parse_user_data(user_data: str, server: Target) -> tuple[StagedFile, ...]:
    """Return the files in a server's user-data; raises HostError if the text is not user-data."""
    try:
        return parse_files(user_data)
    except (SpecError, LookupError, TypeError, ValueError) as error:
        raise HostError(
            "read the user-data of", server.name, "its answer is not user-data"
        ) from error
