"""The records that the servers, the step `images` and its two jobs exchange."""

from __future__ import annotations

from pathlib import Path

from nodeagent.core import json_records, paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.image_store.references import directory_path
from nodeagent.machine.protocols import Files, Host
from nodeagent.shared.records.kv_keys import KvKeys, Name

BLOBS = paths.IMAGE_STORE / "blobs" / "sha256"
LEASES = paths.IMAGE_STORE / "leases"
WANTED = paths.RUN / "images-wanted.json"  # exists only on a node that has work for the jobs
STORE_REPORT = paths.RUN / "images-report.json"
DIRECTORIES_REPORT = paths.RUN / "directories-report.json"


@frozen_dataclass
class ServiceImages:
    """In Consul, for the servers: the images and directories of the services' present specs."""

    digests: tuple[str, ...] = ()


@frozen_dataclass
class ServiceDirectory:
    name: Name  # its digest, without `sha256:`
    is_current: bool  # False: only a rollback would mount it
    #: The nodes that a constraint keeps its services from. A node that is yet to join is not among
    #: them, and so fetches the directory before its first task.
    excluded: tuple[Name, ...] = ()


@frozen_dataclass
class ServiceDirectories:
    """In Consul, for all nodes."""

    directories: tuple[ServiceDirectory, ...] = ()


@frozen_dataclass
class Wanted:
    """The digests that the services need on this node."""

    images: tuple[str, ...] = ()  # in its store; only on a server
    directories: tuple[str, ...] = ()  # unpacked
    earlier_directories: tuple[str, ...] = ()  # likewise, if a server still has them
    kept_directories: tuple[str, ...] = ()  # those of all services, wherever they run

    def missing_directories(self, files: Files) -> list[str]:
        return [each for each in self.directories if not files.exists(Path(directory_path(each)))]


@frozen_dataclass
class LostImage:
    """An image or a directory that a service needs, and that no running server has."""

    stack: str
    digest: str
    blob: str  # one that is missing


@frozen_dataclass
class JobReport:
    """The result of a job's last run."""

    is_complete: bool = True  # False: it has to run again soon
    error: str = ""  # why something could not be copied or unpacked
    lost: tuple[LostImage, ...] = ()


def images_key(keys: KvKeys) -> str:
    return f"{keys.prefix}services/images"


def directories_key(keys: KvKeys) -> str:
    return f"{keys.prefix}worker/service-directories"


def read_wanted(files: Files) -> Wanted | None:
    return json_records.parse(Wanted, files.read(WANTED))


def read_report(files: Files, path: Path) -> JobReport:
    return json_records.parse(JobReport, files.read(path)) or JobReport()


def has_blob(files: Files, digest: str) -> bool:
    return files.exists(BLOBS / digest.removeprefix("sha256:"))


def other_servers(host: Host) -> list[str]:
    """Return the addresses of the other servers that are alive; raises HostError."""
    node = host.network.hostname()
    servers = [each for each in host.consul.members() if each.server and each.alive]
    return [each.address for each in servers if each.name != node]
