"""The stand-in for SSH in all unit tests: it answers the calls of machine/ssh/remote_node.py."""

import json
import sys
import time
from collections.abc import Iterator

from nodeagent.core import json_records
from nodeagent.machine.ssh import calls
from nodeagent.machine.ssh.interpreter import Interpreter, server_command
from nodeagent.machine.ssh.login import RemoteResult
from nodeagent.machine.ssh.ssh_pipe import SshPipe


class FakeSsh:
    """A subclass has a method for each function that may be called, under that function's name.

    The method gets what `log_in` returns, and then the arguments, which have passed through JSON.
    It returns a record or its JSON, or raises OSError for a function that fails.
    """

    def log_in(self, machine, _call):
        return machine

    def run_call(self, machine, call, *, timeout_s):
        assert timeout_s > 0
        try:
            return RemoteResult(0, json_records.dump(self._answer(machine, call)), "")
        except OSError as error:
            return RemoteResult(1, "", str(error))

    def open_pipe(self, machine, call, *, timeout_s):
        """For a stream the method returns an iterator, and for a pipe a RemoteResult."""
        assert timeout_s > 0
        return FakePipe(self._answer(machine, call))

    def prepare(self, *_arguments, **_options):
        pass

    def known_host_key(self, machine):
        return f"ED25519 of {machine}"

    def _answer(self, machine, call):
        node = self.log_in(machine, call)
        sent = json.loads(json_records.dump(call.arguments))
        arguments = calls.parse_arguments(call.function, sent)
        return getattr(self, call.function.__name__)(node, *arguments.values())


class FakePipe:
    """Takes an item from the iterator only when it is read. `close` closes a generator."""

    def __init__(self, answer):
        self.written = b""
        self._is_stream = isinstance(answer, Iterator)
        self._result = RemoteResult(0, "", "") if self._is_stream else answer
        self._items = answer if self._is_stream else iter([answer.output])

    def read(self, _timeout_s):
        for item in self._items:
            data = f"{json_records.dump(item)}\n" if self._is_stream else item
            return data if isinstance(data, bytes) else data.encode()
        return b""

    def write(self, data):
        self.written += data

    def end_input(self):
        pass

    def show_errors(self, stream):
        stream.write(self._result.errors)

    def wait(self):
        return self._result

    def close(self):
        getattr(self._items, "close", lambda: None)()


class LocalPipes:
    """Runs the real function of a pipe or stream in a local process; `prefix` stands for ssh."""

    def __init__(self, *prefix):
        self._command = [*prefix, sys.executable, *server_command()[1:]]

    def open_pipe(self, machine, call, *, timeout_s):
        python, deadline = Interpreter(self._command), time.monotonic() + timeout_s
        assert python.start(call, deadline, deadline, is_stream=True)
        return SshPipe(machine, python.ssh)
