"""The machine's end of a session of calls: `python3 -c` runs this file's text there.

It is the first contact with a machine, so it has to start under Python 3.6, and imports nothing of
ours. A request is one line of JSON, which names a function and the digest of each module that it
needs. The answer begins with the request's mark and a line that lists the missing modules. If there
are any, the request is repeated with their text. Otherwise the function runs, and both outputs end
with its exit code and the mark.

Each call has a process of its own, which ends with its main thread. A stream takes over the whole
session. A node keeps the compiled modules in memory below /run, so later commands send none.
"""

import contextlib
import importlib.machinery
import json
import marshal
import os
import select
import sys
from types import CodeType, ModuleType
from typing import Any

MAX_IDLE_S = 10.0
OLD_PYTHON_EXIT_CODE = 96
_PRELOADED = ("dataclasses", "hashlib", "http.client", "pathlib", "subprocess")

_compiled: "dict[str, CodeType]" = {}  # by the module's name


class _Importer:
    """Imports the modules that were sent. Each counts as a package, so that it can be a parent.

    It lacks the base classes that mypy expects, because importlib.abc is slow to load.
    """

    def find_spec(self, name: str, *_path: object) -> object:
        spec = importlib.machinery.ModuleSpec(name, self, is_package=True)  # type: ignore[arg-type]
        return spec if name in _compiled else None

    def create_module(self, _spec: object) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        exec(_compiled[module.__name__], vars(module))


def serve(cache: str) -> None:
    if sys.version_info < (3, 10):  # noqa: UP036  this file also starts on older ones
        print(*sys.version_info[:2], file=sys.stderr)
        sys.exit(OLD_PYTHON_EXIT_CODE)
    sys.meta_path.insert(0, _Importer())  # type: ignore[arg-type]  # see its docstring
    for name in _PRELOADED:  # while the user's computer is loading, too
        if not select.select([0], [], [], 0)[0]:
            __import__(name)
    while select.select([0], [], [], MAX_IDLE_S)[0]:
        line = sys.stdin.buffer.readline()
        if not line.endswith(b"\n"):
            break
        request = json.loads(line)
        missing = []
        for name, digest in request["digests"].items():
            file = f"{cache}/{digest}.{sys.implementation.cache_tag}"
            if name not in _compiled and not _load(name, file, request["sources"].get(name)):
                missing.append(name)
        os.write(1, f"{request['mark']}{' '.join(missing)}\n".encode())
        if not missing:
            _run(request)
            for name in _PRELOADED:  # or each call's process would load them again
                __import__(name)
    os._exit(0)


def _run(request: "dict[str, Any]") -> None:
    answer = importlib.import_module("nodeagent.machine.ssh.calls").answer
    function = getattr(importlib.import_module(request["module"]), request["function"])
    if request["is_stream"]:
        os._exit(answer(function, request["arguments"]))
    child = os.fork()
    if not child:
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os._exit(answer(function, request["arguments"]))
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    for stream in (2, 1):
        os.write(stream, f"{code if code >= 0 else 128 - code:03d}{request['mark']}".encode())


def _load(name: str, file: str, source: "str | None") -> bool:
    """Compile a module and try to store it; without a source, return whether it was stored."""
    if source is None:
        with contextlib.suppress(OSError, EOFError, ValueError), open(file, "rb") as stored:
            _compiled[name] = marshal.loads(stored.read())
        return name in _compiled
    _compiled[name] = compile(source, name, "exec")
    with contextlib.suppress(OSError):  # only a node has the parent, which `reset` removes
        with contextlib.suppress(FileExistsError):
            os.mkdir(os.path.dirname(file), 0o700)
        with open(f"{file}.{os.getpid()}", "wb") as part:
            marshal.dump(_compiled[name], part)
        os.rename(part.name, file)
    return True


if __name__ == "__main__":
    serve(sys.argv[1])
