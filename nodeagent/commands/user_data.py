"""The command `user-data`: generate the cloud-init user-data for new machines.

With a cluster file it works anywhere. Without one it runs on a server, and asks the running
cluster. With `--role` the result goes to standard output, for a provider's command line; without it
the command writes a file for each role, and a file with the cluster's keys.
"""

from __future__ import annotations

import argparse
import logging
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from nodeagent.commands.arguments import require_root
from nodeagent.commands.backup import open_restore_source
from nodeagent.commands.parser import add_command
from nodeagent.commands.private_files import keep_private, print_keys
from nodeagent.core import paths
from nodeagent.core.errors import Exit, UsageError

if TYPE_CHECKING:
    from nodeagent.shared.engine_packages import Source
    from nodeagent.spec.cluster_secrets import ServerSecrets
    from nodeagent.spec.keys import Cluster
    from nodeagent.spec.spec import Role, Spec

log = logging.getLogger(__name__)

Merge = Callable[[str], str]  # adds the user's own user-data to ours


def add_to(commands: Any) -> None:
    parser = add_command(
        commands,
        "user-data",
        run,
        example="nodeagent user-data cluster.yaml",
    )
    about = "print the user-data for this role (default: write one file for each role)"
    parser.add_argument("--role", type=role_name, choices=("server", "worker"), help=about)
    parser.add_argument(
        "--merge",
        type=Path,
        metavar="FILE",
        dest="own_file",
        help="your own cloud-config or shell script, which the machines run before they install "
        "nodeagent",
    )
    parser.add_argument(
        "--secrets",
        type=Path,
        metavar="FILE",
        dest="secrets_file",
        help=(
            "the file created by `nodeagent secrets new`; servers receive all of it, and workers "
            "do not receive the cluster key (default without --role: secrets.json, which is "
            "created if it is missing)"
        ),
    )
    about = "a backup, as a file or URL, from which the new servers restore the cluster"
    parser.add_argument("--restore", metavar="FILE", help=about)
    about = (
        "a cluster file (a spec without a role); omit it on a server to use the running "
        "cluster's settings"
    )
    parser.add_argument("cluster", type=Path, metavar="CLUSTER.yaml", nargs="?", help=about)


def role_name(word: str) -> str:
    """Return the role that a word of the command line names: Docker's `manager` is a server."""
    return "server" if word == "manager" else word


def run(arguments: argparse.Namespace) -> int:
    """Write user-data; raises UsageError for options that cannot be combined."""
    from nodeagent.agent.operations import user_data
    from nodeagent.shared import engine_packages

    merge = merger_for(arguments.own_file)
    secrets_file: Path | None = arguments.secrets_file
    keys = None
    remarks: list[str] = []
    if arguments.cluster is None:
        if arguments.restore is not None:
            raise UsageError("--restore is for a new cluster: name its cluster file, too")
        require_root("user-data")
        from nodeagent.machine.local_host import local_host

        if arguments.role is None:
            raise UsageError("name the machine's role: --role server or --role worker")
        host = local_host()
        cluster = user_data.running_cluster(host)
        source = engine_packages.source_on(host.files)
        if secrets_file is None and cluster.is_secured:
            secrets_file = paths.SECRETS
    else:
        cluster, keys, source, remarks = complete_cluster_file(arguments)
    if not cluster.join and cluster.servers > 1:
        log.warning(
            "the cluster file has no `join`, so this is for the first server alone; the others "
            "need its address there"
        )
    if arguments.role is None:
        code = write_files_for_all_roles(cluster, secrets_file, keys, merge, source)
    else:
        code = print_for_role(cluster, arguments.role, secrets_file, keys, merge, source)
    warn_of_missing_settings(cluster, remarks)
    return code


def complete_cluster_file(
    arguments: argparse.Namespace,
) -> tuple[Cluster, ServerSecrets | None, Source, list[str]]:
    """Return the completed cluster file, a backup's keys, the source of Docker, and warnings."""
    from nodeagent.agent.operations import user_data
    from nodeagent.commands import file_arguments
    from nodeagent.laptop import protection
    from nodeagent.laptop.directory.directory import SECRETS_FILE_NAME
    from nodeagent.machine import input_file
    from nodeagent.machine.network.http_download import WebFetcher
    from nodeagent.shared.engine_packages import DEFAULT_SOURCE
    from nodeagent.spec import spec
    from nodeagent.spec.keys import Cluster

    cluster_file = file_arguments.load(arguments.cluster, Cluster, default_image="")
    cluster = user_data.with_agent_digest(cluster_file, WebFetcher())
    location = arguments.restore or cluster.restore.archive
    secrets_file = arguments.secrets_file or Path(SECRETS_FILE_NAME)
    # With `--role`, earlier user-data may never have been in a file.
    is_new = arguments.role is None and not secrets_file.exists()
    keys, former, source = None, None, DEFAULT_SOURCE
    if location and (arguments.restore or not cluster.restore.sha256):
        cluster, keys, former = with_backup(cluster, location, secrets_file)
    elif not (is_new and cluster.is_secured):  # new keys make a new cluster
        former, source = next(earlier_user_data(cluster.cluster, secrets_file), (None, source))
    remarks = []
    if not cluster.consul.image:
        image, remark = default_consul_image(cluster.cluster, secrets_file, is_new=is_new)
        cluster = spec.with_consul_image(cluster, image)
        remarks += [f"the cluster file has no `consul.image`, so {remark}"] if remark else []
    cluster = protection.for_user_data(cluster, former, input_file.display_name(arguments.cluster))
    if cluster.ports.cluster is None:
        remarks.append(
            "the cluster file has no `ports.cluster`, so this keeps the cluster's ports open, as "
            "they were; for a new cluster, set it to closed"
        )
    elif cluster_file.ports.cluster is None and former is None and not is_new:
        remarks.append(
            "the cluster file has no `ports.cluster`, so these machines close the cluster's "
            "ports; for a running cluster whose servers do not, set it to open"
        )
    if cluster.engine.packages is None and former is None and not is_new:
        remarks.append(
            "the cluster file has no `engine.packages`, so machines without Docker get it from "
            "Docker's repository; for a running cluster with docker.io, set it to distribution"
        )
    return cluster, keys, source, remarks


def merger_for(own_file: Path | None) -> Merge:
    """Read the file of `--merge`, if there is one; raises SpecError if it cannot be merged."""
    if own_file is None:
        return lambda ours: ours
    from nodeagent.laptop import user_data
    from nodeagent.machine import input_file

    own = user_data.read_own(own_file)
    own_name = input_file.display_name(own_file)
    return lambda ours: user_data.merge_cloud_config(ours, own, own_name)


def warn_of_missing_settings(cluster: Cluster, remarks: Sequence[str]) -> None:
    """Print these warnings, and another if the cluster file leaves out `agent`."""
    for remark in remarks:
        log.warning("%s", remark)
    if not (cluster.agent.url or cluster.agent.package or cluster.agent.sha256):
        log.warning(
            "the cluster file has no `agent`, so this installs no nodeagent, and is for machines "
            "from an image that has it; for others, set agent.url to the file of a release"
        )


def earlier_user_data(name: str, secrets_file: Path) -> Iterator[tuple[Spec, Source]]:
    """Yield the specs and sources of Docker in this cluster's user-data, here and by the keys."""
    from nodeagent.laptop.directory import key_files
    from nodeagent.machine.linux.files import LocalFiles

    for node, source in key_files.earlier_user_data((Path(), secrets_file.parent), LocalFiles()):
        if node.cluster == name:
            yield node, source


def default_consul_image(name: str, secrets_file: Path, *, is_new: bool) -> tuple[str, str]:
    """Return the image for a cluster file that sets none, and a warning or "".

    A release with a newer default must not bring a newer Consul into a running cluster. So the
    image in this cluster's earlier user-data takes precedence.
    """
    from nodeagent.spec.keys import NEW_CONSUL_IMAGE

    for node, _ in earlier_user_data(name, secrets_file):
        if node.consul.archive:
            continue
        image = node.consul.image
        remark = (
            f"this keeps {image} of the earlier user-data; "
            f"for a new cluster, set {NEW_CONSUL_IMAGE}"
        )
        return image, "" if image == NEW_CONSUL_IMAGE else remark
    remark = f"these machines get {NEW_CONSUL_IMAGE}; for a running cluster, set its servers' image"
    return NEW_CONSUL_IMAGE, "" if is_new else remark


def with_backup(
    cluster: Cluster, location: str, secrets_file: Path
) -> tuple[Cluster, ServerSecrets | None, Spec]:
    """Check a backup; return the cluster that is restored from it, its keys and its saved spec.

    Where the cluster file names no image of Consul, it gets the version that wrote the backup.
    """
    from nodeagent.machine.network.http_download import as_local_file
    from nodeagent.shared import consul_version
    from nodeagent.spec.keys import Restore
    from nodeagent.spec.spec import Spec, parse, with_consul_image

    archive = location if "://" in location else cluster.restore.archive
    with as_local_file(location) as path:
        source = open_restore_source(
            path, cluster.cluster, secrets_file if cluster.is_secured else None
        )
    saved_version = consul_version.parse(source.backup.manifest.consul)
    if saved_version is not None and not cluster.consul.image:
        cluster = with_consul_image(cluster, consul_version.official_image(saved_version))
    if archive is None:
        destination = paths.RESTORE_FILES / source.sha256
        print(f"Copy {location} to one of the new servers, as\n{destination}", file=sys.stderr)
    restored = replace(cluster, restore=Restore(archive=archive, sha256=source.sha256))
    return restored, source.keys, parse(source.backup.spec, "the backup's node.yaml", Spec)


def write_files_for_all_roles(
    cluster: Cluster,
    secrets_file: Path | None,
    keys: ServerSecrets | None,
    merge: Merge,
    source: Source,
) -> int:
    """Write the keys, if there are none, and user-data for each role to this directory.

    `secrets_file` names the keys' file; None for secrets.json here. `keys`, if given, are used
    instead.
    """
    from nodeagent.laptop.directory import key_files
    from nodeagent.laptop.directory.directory import SECRETS_FILE_NAME
    from nodeagent.machine.clock import SystemClock
    from nodeagent.machine.linux.files import LocalFiles
    from nodeagent.machine.pki.local_pki import LocalPki

    files = LocalFiles()
    pki = LocalPki()
    clock = SystemClock()
    if secrets_file is not None and not cluster.is_secured:
        raise UsageError("the cluster file says `security: off`, so --secrets has no use: drop one")
    file = secrets_file or Path(SECRETS_FILE_NAME)
    user_data_files = [Path(f"{role}.yaml") for role in key_files.possible_roles(cluster)]
    key_files.refuse_other_files(user_data_files, files)
    keep_private(*[file] * cluster.is_secured, *user_data_files)
    if cluster.is_secured and keys is None:
        is_new = not files.exists(file)
        keys = key_files.load_or_create_keys(file, files, pki, clock)
        if is_new:
            print(f"{file}: the keys of a new cluster. Keep it safe, there is no other copy")
    now = clock.now()
    paths_written = key_files.write_user_data(cluster, Path(), keys, pki, files, now, merge, source)
    for path in paths_written:
        print(f"{path}: user-data for a {path.stem}")
    return Exit.OK


def print_for_role(
    cluster: Cluster,
    role: Role,
    secrets_file: Path | None,
    keys: ServerSecrets | None,
    merge: Merge,
    source: Source,
) -> int:
    """Write user-data for one role to standard output.

    `secrets_file` holds the servers' secrets, for workers' user-data too; None without security.
    If there are `keys`, they are used instead.
    """
    from nodeagent.laptop import user_data

    secrets_json = None
    if secrets_file is not None or keys is not None:
        from nodeagent.machine.clock import SystemClock
        from nodeagent.machine.linux.files import LocalFiles
        from nodeagent.machine.pki.local_pki import LocalPki
        from nodeagent.spec import cluster_secrets

        pki = LocalPki()
        server_secrets = keys or cluster_secrets.load(
            secrets_file or Path(), "server", LocalFiles(), pki
        )
        assert isinstance(server_secrets, cluster_secrets.ServerSecrets)
        now = SystemClock().now()
        secrets_json = user_data.secrets_text(cluster, role, server_secrets, pki, now)
    text = merge(user_data.render(cluster, role, secrets_json, source))
    if secrets_json is None:
        sys.stdout.write(text)
    else:
        print_keys(text)
    return Exit.OK
