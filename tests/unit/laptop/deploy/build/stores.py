"""Servers whose stores are local directories, on which the real functions of an upload run."""

import contextlib
import io
import threading
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

from nodeagent.core.errors import LoginError
from nodeagent.laptop.deploy.build import upload_on_node
from nodeagent.laptop.deploy.build.local_image import LocalImage, LocalLayer, gzipped
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh.cluster import RemoteCluster
from nodeagent.machine.image_store import manifests, peers
from nodeagent.machine.image_store.store import ClusterImages
from nodeagent.machine.ssh.login import RemoteResult
from nodeagent.machine.ssh.remote_node import RemoteNode
from tests.unit.expect import Said
from tests.unit.fakes import FakeClock
from tests.unit.laptop.fake_ssh import FakeSsh


def local_image(*layers: bytes, architecture="amd64", sent=None) -> LocalImage:
    by_digest = {manifests.digest_of(each): each for each in layers}
    config = {"architecture": architecture, "os": "linux", "rootfs": {"diff_ids": list(by_digest)}}

    @contextlib.contextmanager
    def open_layers(digests):
        wanted = [by_digest[digest] for digest in sorted(digests)]
        (sent if sent is not None else []).extend(wanted)
        yield [
            LocalLayer(manifests.digest_of(it), len(it), lambda it=it: gzipped([it[:1], it[1:]]))
            for it in wanted
        ]

    return LocalImage([manifests.encode(config).decode()], open_layers)


class Stores(FakeSsh):
    """Each node's login and address is its name."""

    def __init__(self, nodes, root: Path, monkeypatch):
        roles = {"manager": "server", "worker": "worker"}
        machines = tuple(Target(it.name, it.name, it.name, roles[it.role]) for it in nodes)
        self.of = {it.name: ClusterImages(root / it.name) for it in nodes}
        self.unreachable, self.old, self.room = set(), set(), {}
        self.prepared, self.said = {}, Said()
        self.cut_at = None  # the number of bytes after which a connection breaks
        self._here = threading.local()
        directory = Mock(path=Path("demo"), has_security_off=lambda: False)
        self.cluster = RemoteCluster(directory, machines, self, FakeClock(), self.said.append)
        monkeypatch.setattr(RemoteCluster, "shell", self)
        monkeypatch.setattr(upload_on_node, "ClusterImages", lambda: self.of[self._here.name])
        monkeypatch.setattr(peers, "open_blob", self._open_blob)
        self._monkeypatch = monkeypatch

    def node(self, machine, *, timeout_s, operation):
        return RemoteNode(self, machine.name, machine.name, timeout_s, operation)

    def log_in(self, machine, _call):
        if machine in self.unreachable:
            raise LoginError("log in to", machine, "no route to host")
        self._here.name = machine
        return machine

    def can_pull(self, node):
        return node not in self.old

    def reserve(self, node, *arguments):
        found = upload_on_node.reserve(*arguments)
        return replace(found, room=self.room.get(node, found.room))

    def prepare(self, node, images, directories, _servers):
        self.prepared[node] = [*images, *directories]

    def __getattr__(self, name):
        return lambda _node, *arguments: getattr(upload_on_node, name)(*arguments)

    def open_pipe(self, machine, call, *, timeout_s):
        assert timeout_s > 0
        received, has_ended, errors = bytearray(), threading.Event(), []

        def read(_timeout_s):
            assert has_ended.wait(60)
            self.log_in(machine, call)
            self._monkeypatch.setattr("sys.stdin", Mock(buffer=io.BytesIO(received[: self.cut_at])))
            try:
                call.function(*call.arguments)
            except OSError as error:
                errors.append(str(error))
            return b""

        def wait():
            return RemoteResult(len(errors), "", "".join(errors))

        return Mock(read=read, write=received.extend, end_input=has_ended.set, wait=wait)

    @contextlib.contextmanager
    def _open_blob(self, digest, server):
        yield self.of[server].size(digest), self.of[server].read(digest)
