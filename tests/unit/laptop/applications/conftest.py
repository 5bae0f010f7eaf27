"""Machines that run the functions of streams as local processes, on small Engines."""

from __future__ import annotations

import contextlib
import gzip
import json
import os
import socketserver
import subprocess
import sys
import threading
import time
from datetime import datetime, timezone
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import pytest

from nodeagent.machine.ssh import interpreter
from nodeagent.machine.ssh.ssh_pipe import SshPipe
from nodeagent.machine.swarm.services import STACK_LABEL
from tests.unit.laptop.answering_machines import ADDRESSES, machines
from tests.unit.laptop.applications.swarm import Swarm

__all__ = ["machines"]

Message = tuple[float, int, bytes]  # of a log: its time, its stream and its text
OWN_PATHS = """
ENGINE_SOCKET = Path("engine.sock")
RUNTIME_UNITS = Path("no-systemd")
NODE_TOKEN = Path("node-token.json")
"""


class Engine(socketserver.ThreadingUnixStreamServer):
    """Its stream of events has the containers in `starting`, and then stays open."""

    daemon_threads = True

    def __init__(self, path: str) -> None:
        super().__init__(path, _Handler)
        self.containers: dict[str, Any] = {}
        self.starting: list[Any] = []
        self.directory = Path(path).parent.absolute()

    def add(self, task: Any, *log: Message, driver: str = "local", **details: Any) -> Any:
        """Add a task's container, with the messages of its log."""
        labels = {
            "com.docker.swarm.task.name": f"{task['ServiceID']}.{task['Slot']}.{task['ID']}",
            STACK_LABEL: task["ServiceID"].partition("_")[0],
        }
        id_ = task["Status"]["ContainerStatus"]["ContainerID"]
        container = {"Id": id_, "Labels": labels, "log": [], "NetworkSettings": {}}
        defaults = {"State": {"Running": False}, "Config": {"Tty": False}}
        container["HostConfig"] = {"LogConfig": {"Type": driver}}
        container |= defaults | details
        if driver == "json-file":
            (self.directory / id_).mkdir()
            container["LogPath"] = str(self.directory / id_ / "json.log")
        write_log(container, *log)
        self.containers[id_] = container
        return container


def write_log(container: Any, *log: Message) -> None:
    container["log"] += log
    if "LogPath" not in container:
        return
    with open(container["LogPath"], "a", encoding="utf-8") as file:
        for at, stream, text in log:
            record = {
                "log": text.decode("utf-8", "replace"),
                "stream": ("stdout", "stderr")[stream - 1],
                "time": f"{_timestamp(at).rstrip('0').rstrip('.')}Z",
            }
            print(json.dumps(record, ensure_ascii=False, separators=(",", ":")), file=file)


def rotate_log(container: Any, max_files: int = 10) -> None:
    """Rotate and compress the files of json-file, as the Engine does."""
    path = container["LogPath"]
    for number in range(max_files - 2, 0, -1):
        with contextlib.suppress(FileNotFoundError):
            os.rename(f"{path}.{number}.gz", f"{path}.{number + 1}.gz")
    plain = Path(path).rename(f"{path}.1")
    Path(path).touch()
    Path(f"{path}.1.gz").write_bytes(gzip.compress(plain.read_bytes(), 1))
    plain.unlink()


def _timestamp(at: float) -> str:
    return f"{datetime.fromtimestamp(at, timezone.utc):%Y-%m-%dT%H:%M:%S.%f}000"


class _Handler(BaseHTTPRequestHandler):
    server: Engine

    def do_GET(self) -> None:
        url, engine = urlsplit(self.path), self.server
        container = engine.containers.get([*url.path.split("/"), ""][2], {})
        status, answer = 200, b""
        if url.path == "/events":
            for each in engine.starting:
                actor = {"ID": each["Id"], "Attributes": each["Labels"]}
                answer += json.dumps({"Actor": actor}).encode() + b"\n"
        elif url.path == "/containers/json":
            listed = [each for each in engine.containers.values() if each not in engine.starting]
            rows = [{"Id": each["Id"], "Labels": each["Labels"], "State": ""} for each in listed]
            answer = json.dumps(rows).encode()
        elif url.path == "/_ping":
            answer = b"OK"
        elif url.path.endswith("/json"):
            answer = json.dumps(container | {"log": None}).encode()
        elif container["log"] is None:
            status, answer = 501, b'{"message": "the driver does not support reading"}'
        else:
            answer = _log(container, dict(parse_qsl(url.query)))
        self.send_response(status)
        self.end_headers()
        self.wfile.write(answer)
        if url.path == "/events":
            self.rfile.read(1)  # until the process ends

    def log_message(self, *_arguments: Any) -> None:
        pass


def _log(container: Any, query: dict[str, str]) -> bytes:
    messages, answer = container["log"], bytearray()
    if query["tail"] != "all":
        messages = messages[max(len(messages) - int(query["tail"]), 0) :]
    for at, stream, text in messages:
        if at >= float(query["since"]):
            message = f"{_timestamp(at)}Z ".encode() + text
            header = bytes([stream, 0, 0, 0]) + len(message).to_bytes(4, "big")
            answer += message if container["Config"]["Tty"] else header + message
    return bytes(answer)


@pytest.fixture
def swarm(machines) -> Swarm:
    return Swarm(machines)


@pytest.fixture
def processes():
    """The processes that were started."""
    started: list[subprocess.Popen[bytes]] = []
    yield started
    for process in started:
        process.kill()


@pytest.fixture
def engines(machines, processes, monkeypatch):
    """Each machine's Engine, by its name."""
    programs = Path("bin").absolute()
    programs.mkdir()
    (programs / "python3").symlink_to(sys.executable)
    (programs / "systemctl").write_text("#!/bin/sh\ntest -S engine.sock && echo active\n")
    (programs / "systemctl").chmod(0o755)

    def source(name, real=interpreter._source):
        return real(name) + (OWN_PATHS if name == "nodeagent.core.paths" else "")

    def open_pipe(machine, call, *, timeout_s):
        place = programs.parent / machines.log_in(machine, call)
        command = ["env", "-iC", str(place), f"PATH={programs}:{os.defpath}"]
        python = interpreter.Interpreter([*command, *interpreter.server_command()])
        processes.append(python.ssh._process)
        deadline = time.monotonic() + timeout_s
        assert python.start(call, deadline, deadline, is_stream=True)
        return SshPipe(machine, python.ssh)

    monkeypatch.setattr("nodeagent.core.paths.CALLED_MODULES", Path("modules").absolute())
    monkeypatch.setattr(interpreter, "_source", source)
    monkeypatch.setattr(machines, "open_pipe", open_pipe)
    with contextlib.ExitStack() as stack:
        made = {}
        for name in ADDRESSES:
            Path(name).mkdir()
            made[name] = stack.enter_context(Engine(f"{name}/engine.sock"))
            threading.Thread(target=made[name].serve_forever, args=(0.01,), daemon=True).start()
            stack.callback(made[name].shutdown)
        yield made
