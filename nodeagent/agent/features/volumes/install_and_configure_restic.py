"""Gives restic a repository's address, password and credentials, and says what has gone wrong."""

from __future__ import annotations

import re
from collections.abc import Mapping

from nodeagent.core import paths
from nodeagent.core.errors import HostError, Secret, SpecError
from nodeagent.machine.linux.apt import Apt
from nodeagent.machine.protocols import Host
from nodeagent.machine.volumes.restic import Restic, address_below
from nodeagent.shared.backups import restic_credentials
from nodeagent.shared.backups.restic_credentials import (
    KNOWN_HOSTS_FILE,
    SSH_KEY_FILE,
    VARIABLES_FILE,
)
from nodeagent.shared.records.volume_records import RepositoryProblem
from nodeagent.spec.spec import NodeSpec

PACKAGES = {"restic": "restic", "rsync": "rsync"}  # by the program that each has
_PACKAGES_BY_KIND = {"sftp": {"ssh": "openssh-client"}, "rclone": {"rclone": "rclone"}}
# ssh is to ask nothing, and to end when the server is gone.
_SSH_OPTIONS = ("-oBatchMode=yes", "-oConnectTimeout=20", "-oServerAliveInterval=20")
# The words of the kernel, of SFTP, of rest-server, and of S3 and its like.
_FULL = re.compile(r"(?i)no space left|quota|insufficient storage|storage ?full|cap exceeded")


def restic_for(
    spec: NodeSpec, host: Host, name: str, password: str, credentials: Mapping[str, str]
) -> Restic:
    """Install what is missing, write the credentials to memory, and return the repository."""
    address = spec.backups.volumes.repository or ""
    kind = address.partition(":")[0]
    Apt(host.clock).install_missing({**PACKAGES, **_PACKAGES_BY_KIND.get(kind, {})})
    host.files.make_private_directory(paths.VOLUME_CREDENTIALS)
    files = {file: paths.VOLUME_CREDENTIALS / file.replace("/", "_") for file in credentials}
    for file, path in files.items():
        host.files.write(path, credentials[file], 0o600)
    try:
        text = credentials.get(VARIABLES_FILE, "")
        variables = restic_credentials.parse_variables(text, VARIABLES_FILE)
    except SpecError as error:
        raise HostError("read", "the credentials", error.message) from error
    for variable, value in variables.items():
        if value.reveal() in files:
            variables[variable] = Secret(str(files[value.reveal()]))
    ssh_options = list(_SSH_OPTIONS)
    if SSH_KEY_FILE in files:
        ssh_options += ["-i", str(files[SSH_KEY_FILE])]
    if KNOWN_HOSTS_FILE in files:
        ssh_options.append(f"-oUserKnownHostsFile={files[KNOWN_HOSTS_FILE]}")
    own_address = address_below(address, name)
    return Restic(own_address, Secret(password), variables, paths.RESTIC_CACHE, tuple(ssh_options))


def problem_in(error: HostError) -> RepositoryProblem:
    """Return what an error says about the repository; "" if it may be about one volume."""
    if not error.target.startswith("restic"):
        return ""
    if "already locked" in error.cause:
        return "locked"
    if _FULL.search(error.cause):
        return "full"
    return "unreachable" if error.target in ("restic unlock", "restic init") else ""
