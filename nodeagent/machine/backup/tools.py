"""The protocol `BackupTools` and its adapter: what cluster backups need in addition to a `Host`.

The rules in `protocols.py` apply, with one exception: only short-lived processes use this adapter,
so its calls may take longer than the agent's watchdog allows.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import signal
import socket
import ssl
import subprocess
import tempfile
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Protocol

from nodeagent.core import paths, port_numbers
from nodeagent.core.errors import HostError
from nodeagent.machine.backup import file_format
from nodeagent.machine.consul.client import LocalConsul
from nodeagent.machine.docker.engine import JOIN_TIMEOUT_S, DockerDaemon, listen_address
from nodeagent.machine.model import JsonObject, Member
from nodeagent.machine.swarm import raft_wal
from nodeagent.machine.swarm.raft_store import SwarmStore

SNAPSHOT_S = 300  # for each part of Consul's answer
CONNECT_TIMEOUT_S = 2.0
MAX_PARALLEL_CONNECTIONS = 64
# How much is read from the end of a failed command's output. A longer last line is omitted, because
# a secret cannot be recognised without the text before it.
LAST_OUTPUT_BYTES = 4096


class BackupTools(Protocol):
    """Encrypted backup files, Consul's snapshots, the Swarm's state, and the owner's commands."""

    def write_backup(
        self, path: Path, cluster: str, key: bytes, parts: Mapping[str, bytes], user_files: Path
    ) -> None:
        """Write an encrypted backup of `parts` and the files below `user_files`.

        It fails rather than fill the disk.
        """

    def read_backup(
        self, path: Path, key: bytes, into: Path | None = None
    ) -> tuple[dict[str, bytes], list[str]]:
        """Return the parts and the names of the owner's files; `into` is where to extract those.

        Raises RefusedError if the file is not a backup, is too new, needs another key, or is
        damaged.
        """

    def size(self, path: Path) -> int:
        """Return a file's size in bytes."""

    def digest(self, path: Path) -> str:
        """Return a file's SHA-256 in hexadecimal."""

    def consul_snapshot(self) -> bytes:
        """Return a snapshot of Consul's data, after verifying its checksums."""

    def restore_consul(self, snapshot: bytes) -> None:
        """Replace all of Consul's data, on all its servers."""

    def register_member(self, member: Member) -> None:
        """Register a live member in the catalogue; Consul's leader does so only once a minute."""

    def swarm_contents(self) -> JsonObject:
        """Return the API's `swarm`, and lists under `service`, `secret`, `config` and `network`."""

    def swarm_create(self, kind: str, definition: JsonObject, registry_auth: str = "") -> str:
        """Create a service, secret, config or network, and return its id.

        `registry_auth` has a service's registry credentials.
        """

    def read_swarm_store(self, directory: Path) -> SwarmStore:
        """Read the Raft state of this running manager; this can fail while it is writing."""

    def restore_swarm(
        self, directory: Path, store: SwarmStore, swarm_spec: JsonObject, address: str
    ) -> None:
        """Make this Engine, which is in no Swarm, the only manager of the Swarm in `store`.

        Its node is paused: see `SwarmStore.with_manager`.
        """

    def managers_among(self, addresses: Collection[str], swarm_id: str) -> list[str]:
        """Return the addresses at which a manager of this Swarm answers."""

    def reachable_addresses(self, addresses: Collection[str], port: int) -> list[str]:
        """Return the addresses that accept a TCP connection on this port."""

    def wait_for_connections(
        self, address: str, clients: Collection[str], timeout_s: float
    ) -> None:
        """Listen on the manager port until each client has connected, or until the timeout."""

    def run_user_command(self, command: str, path: Path, timeout_s: float) -> None:
        """Run the owner's shell command with `path` as $1, and in `path` if that is a directory."""


class _Consul(LocalConsul):
    def snapshot(self) -> bytes:
        with self._call("take a snapshot of", timeout_s=SNAPSHOT_S) as client:
            return bytes(client.snapshot.save())

    def restore(self, snapshot: bytes) -> None:
        with self._call("restore the snapshot of", timeout_s=SNAPSHOT_S) as client:
            client.snapshot.restore(snapshot)

    def register_member(self, member: Member) -> None:
        """As consul agent/consul/leader.go, `handleAliveMember`."""
        check = {"CheckID": "serfHealth", "Name": "Serf Health Status", "Status": "passing"}
        node = {"ID": member.node_id, "Node": member.name, "Address": member.address}
        service = {"ID": "consul", "Service": "consul", "Port": port_numbers.CONSUL_RPC_PORT}
        with self._call(f"register {member.name} in") as client:
            body = {**node, "Check": check, "Service": service if member.server else None}
            # py-consul's `catalog.register` cannot send the node's id.
            client.put_json("catalog/register", body)


class _Engine(DockerDaemon):
    def contents(self) -> JsonObject:
        with self._call("list what is in the Swarm of", JOIN_TIMEOUT_S) as client:
            return {
                "service": self.query("/services?status=true"),  # ignored before API 1.41
                "secret": client.secrets(),
                "config": client.configs(),
                "network": client.networks(filters={"scope": ["swarm"]}),
                "swarm": client.inspect_swarm(),
            }

    def create(self, kind: str, definition: JsonObject, account: str) -> str:
        """Use the Engine's newest API version, because older versions drop newer fields."""
        headers = {"X-Registry-Auth": account} if account else {}
        with self._call(f"create the {kind} {definition['Name']} on", newest_api=True) as client:
            # The SDK's `create_service` and the like send only the fields that they know.
            created = client.post_json(f"{kind}s/create", definition, headers).json()
            return str(created.get("ID") or created["Id"])

    def force_new_cluster(self, swarm_spec: JsonObject, address: str) -> None:
        # Pass the previous settings, because omitting them would turn autolock off.
        with self._call("start the restored Swarm on", SNAPSHOT_S) as client:
            client.init_swarm(
                address, listen_address(address), force_new_cluster=True, swarm_spec=swarm_spec
            )


@contextlib.contextmanager
def _as_host_error(operation: str, target: str | Path) -> Iterator[None]:
    """Raise OSError and ValueError in the block as HostError: `could not OPERATION TARGET`."""
    try:
        yield
    except (OSError, ValueError) as error:
        raise HostError(operation, target, error) from error


class LocalBackupTools:
    """Implements `BackupTools` on this machine; connects to Consul and the Engine on first use."""

    def __init__(
        self,
        *,
        consul_port: int = port_numbers.CONSUL_HTTP_PORT,
        socket: Path = paths.ENGINE_SOCKET,
    ) -> None:
        self._consul = _Consul(port=consul_port)
        self._engine = _Engine(socket=socket, name="the Docker Engine")

    def write_backup(
        self, path: Path, cluster: str, key: bytes, parts: Mapping[str, bytes], user_files: Path
    ) -> None:
        with _as_host_error("write", path):
            path.touch(0o600)
            file_format.write(path, cluster, key, parts, user_files, paths.BACKUP_MIN_FREE_BYTES)
            with path.open("rb") as file:
                os.fsync(file.fileno())
                # Drop it from the page cache, so that it is verified from the disk.
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def read_backup(
        self, path: Path, key: bytes, into: Path | None = None
    ) -> tuple[dict[str, bytes], list[str]]:
        with _as_host_error("read" if into is None else "unpack", path):
            return file_format.read(path, key, into)

    def size(self, path: Path) -> int:
        with _as_host_error("read", path):
            return path.stat().st_size

    def digest(self, path: Path) -> str:
        digest = hashlib.sha256()
        with _as_host_error("read", path), path.open("rb") as file:
            while chunk := file.read(file_format.CHUNK_BYTES):
                digest.update(chunk)
        return digest.hexdigest()

    def consul_snapshot(self) -> bytes:
        snapshot = self._consul.snapshot()
        if not file_format.is_snapshot_whole(snapshot):  # a truncated one has the status 200 too
            raise HostError("take a snapshot of", "Consul", "its checksums are wrong")
        return snapshot

    def restore_consul(self, snapshot: bytes) -> None:
        self._consul.restore(snapshot)

    def register_member(self, member: Member) -> None:
        self._consul.register_member(member)

    def swarm_contents(self) -> JsonObject:
        return self._engine.contents()

    def swarm_create(self, kind: str, definition: JsonObject, registry_auth: str = "") -> str:
        return self._engine.create(kind, definition, registry_auth)

    def read_swarm_store(self, directory: Path) -> SwarmStore:
        unlock_key = self._engine.swarm_unlock_key().reveal()
        with _as_host_error("read the Swarm's log in", directory):
            return raft_wal.read(directory, unlock_key)

    def restore_swarm(
        self, directory: Path, store: SwarmStore, swarm_spec: JsonObject, address: str
    ) -> None:
        info = self._engine.info()
        if info is None or info.swarm.state != "inactive":  # its files would be replaced
            raise HostError("restore the Swarm on", "the Docker Engine", "it is off, or in a Swarm")
        with _as_host_error("write the Swarm's state to", directory):
            raft_wal.write(directory, store, f"{address}:{port_numbers.SWARM_MANAGER_PORT}")
        self._engine.force_new_cluster(swarm_spec, address)

    def managers_among(self, addresses: Collection[str], swarm_id: str) -> list[str]:
        """Check the certificate that a manager presents to any client: it has the Swarm's id."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        context.set_alpn_protocols(["h2"])

        def is_manager(connection: socket.socket) -> bool:
            with context.wrap_socket(connection) as secured:
                return swarm_id.encode() in (secured.getpeercert(binary_form=True) or b"")

        return _addresses_passing(is_manager, addresses, port_numbers.SWARM_MANAGER_PORT)

    def reachable_addresses(self, addresses: Collection[str], port: int) -> list[str]:
        return _addresses_passing(lambda _connection: True, addresses, port)

    def wait_for_connections(
        self, address: str, clients: Collection[str], timeout_s: float
    ) -> None:
        pending = set(clients)
        end = time.monotonic() + timeout_s
        endpoint = (address, port_numbers.SWARM_MANAGER_PORT)
        with (
            _as_host_error("listen on", f"{address}:{port_numbers.SWARM_MANAGER_PORT}"),
            socket.create_server(endpoint) as listener,
            contextlib.suppress(TimeoutError),
        ):
            while pending and (left_s := end - time.monotonic()) > 0:
                listener.settimeout(left_s)
                connection, (client, _) = listener.accept()
                connection.close()
                pending.discard(client)

    def run_user_command(self, command: str, path: Path, timeout_s: float) -> None:
        """The output goes to a file, because a daemon that it starts would keep a pipe open."""
        with _as_host_error("run", "the command"), tempfile.TemporaryFile() as output:
            process = subprocess.Popen(
                ["/bin/sh", "-c", command, "sh", str(path)],
                cwd=path if path.is_dir() else "/",
                env={"HOME": os.path.expanduser("~"), **os.environ},  # a unit has none
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
            try:
                code = process.wait(timeout_s)
            except BaseException as error:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()
                if isinstance(error, subprocess.TimeoutExpired):
                    raise OSError(f"it has not ended in {timeout_s:.0f} s") from None
                raise
            if code:
                if output.seek(max(output.tell() - LAST_OUTPUT_BYTES, 0)):
                    output.readline()
                last_lines = output.read().decode("utf-8", "replace").strip().splitlines()[-1:]
                raise OSError(": ".join([f"exit code {code}", *last_lines]))


def _addresses_passing(
    check: Callable[[socket.socket], bool], addresses: Collection[str], port: int
) -> list[str]:
    """Connect to all addresses in parallel; return those whose connection passes `check`."""

    def passes(address: str) -> bool:
        try:
            with socket.create_connection((address, port), CONNECT_TIMEOUT_S) as connection:
                return check(connection)
        except OSError:
            return False

    with ThreadPoolExecutor(MAX_PARALLEL_CONNECTIONS) as pool:
        results = list(pool.map(passes, addresses))
    return [address for address, result in zip(addresses, results, strict=True) if result]
