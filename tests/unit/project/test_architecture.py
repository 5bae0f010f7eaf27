"""Rules of the house that a machine can check."""

from __future__ import annotations

import ast
import dataclasses
import inspect
import re
import subprocess
import sys
import typing
from pathlib import Path
from typing import Any

import pytest

from nodeagent.converge import changes, cluster_changes, consul_changes
from nodeagent.converge.changes import Change, PullImage
from nodeagent.converge.cycle import preview, run_cycle
from nodeagent.converge.plan import change
from nodeagent.errors import Secret
from nodeagent.machine.model import Container, Policy, RaftPeer, Service, Token
from nodeagent.operations import recovery_changes
from nodeagent.spec.secrets import NodeTokens, ServerSecrets
from nodeagent.spec.spec import Spec
from nodeagent.spec.worker_requests import EngineRequest, Request
from nodeagent.steps import swarm
from nodeagent.steps.story import STEPS
from tests.unit.fakes import World, make_spec

ROOT = Path(__file__).parents[3]
PRODUCT = ROOT / "nodeagent"
RUFF = Path(sys.executable).with_name("ruff")
MODULES = sorted(PRODUCT.rglob("*.py"))


def ruff(text: str, as_file: str) -> str:
    """What ruff says of `text` if it stood in `as_file`."""
    command = [
        str(RUFF),
        "check",
        "--output-format=concise",
        f"--stdin-filename={ROOT / as_file}",
        "-",
    ]
    found = subprocess.run(command, input=text, capture_output=True, text=True, cwd=ROOT)
    return found.stdout


@pytest.mark.parametrize(
    "line",
    [
        "import docker",
        "import dns.resolver",
        "from dns import resolver",
        "import psutil",
        "import requests",
        "from requests import Session",
        "from cryptography import x509",
        "import subprocess",
        "import socket",
        "from time import sleep",
    ],
)
def test_only_adapters_import_the_outside(line: str) -> None:
    probe = f'"""Probe."""\n\n{line}\n'
    assert "TID251" in ruff(probe, "nodeagent/steps/probe.py")
    assert "TID251" in ruff(probe, "nodeagent/probe.py")
    assert "TID251" not in ruff(probe, "nodeagent/machine/adapters/probe.py")


def test_a_sleep_by_any_name_is_seen() -> None:
    probe = '"""Probe."""\n\nimport time\n\ntime.sleep(1)\n'
    assert "TID251" in ruff(probe, "nodeagent/daemon_probe.py")


def floors() -> dict[str, str]:
    """Each folder and file of the program, from the top down, and the highest it may import."""
    page = (ROOT / "docs/how-it-works.md").read_text("utf-8")
    table = page.partition("| may import |\n")[2].partition("\n\n")[0]
    row = r"^\| `([\w.]+)/?` \|.*\| (?:`([\w.]+)/?`|nothing) \|$"
    return dict(re.findall(row, table, re.MULTILINE))


def floor_of(module: str) -> str:
    """`nodeagent.steps.dns` is on the floor `steps`, `nodeagent.paths` on `paths.py`."""
    name = module.split(".")[1]
    return name if (PRODUCT / name).is_dir() else f"{name}.py"


def imported_by(text: str) -> set[str]:
    """The modules of ours that a module imports, at its top or when it runs."""
    found = set()
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.ImportFrom) and node.module == "nodeagent":
            names = (f"nodeagent.{name.name}" for name in node.names)
            found |= {name for name in names if not name.endswith("__")}
        elif isinstance(node, ast.ImportFrom) and (node.module or "").startswith("nodeagent."):
            found.add(str(node.module))
        elif isinstance(node, ast.Import):
            found |= {name.name for name in node.names if name.name.startswith("nodeagent.")}
    return found


def test_a_folder_imports_only_what_is_below_it() -> None:
    highest = floors()
    order = list(highest)
    files = {path.name for path in PRODUCT.iterdir() if path.is_file()}
    assert files == {"__init__.py", "__main__.py", "py.typed", "cli.py", "errors.py", "paths.py"}
    folders = {path.parent.name for path in PRODUCT.glob("*/__init__.py")}
    assert set(order) == {*folders, "cli.py", "errors.py", "paths.py"}
    upwards = []
    for path in MODULES:
        module = ".".join(path.relative_to(ROOT).with_suffix("").parts)
        if module in ("nodeagent.__init__", "nodeagent.__main__"):
            continue
        here = floor_of(module)
        allowed = order[order.index(highest[here]) :] if highest[here] else []
        upwards += [
            f"{module} imports {other}"
            for other in imported_by(path.read_text("utf-8"))
            if floor_of(other) not in (here, *allowed)
        ]
    assert upwards == []


# Methods that only a path has, and that change what is on the disk or open it.
ON_DISK = {
    *(
        "write_text",
        "write_bytes",
        "mkdir",
        "rmdir",
        "touch",
        "unlink",
        "rename",
        "chmod",
        "lchmod",
    ),
    *("symlink_to", "hardlink_to", "open", "copy_into", "move"),
}
OF_OS = {
    *("remove", "removedirs", "makedirs", "mkfifo", "replace", "renames", "link", "symlink"),
    *("truncate", "utime", "chown", "lchown", "fchown", "fchmod"),
}
OF_SHUTIL = {"get_terminal_size", "which"}  # look, and change nothing
WRITERS = ("compileall", "fileinput", "shutil", "tempfile")


def touches_the_disk(text: str) -> list[str]:
    """What in a module's text reaches for the file system by itself.

    Of `replace`, a path's takes one argument and a text's two; dataclasses.replace takes names.
    """
    found = []
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Import):
            found += [name.name for name in node.names if name.name in (set(WRITERS) - {"shutil"})]
        elif isinstance(node, ast.ImportFrom) and node.module in ("os", *WRITERS):
            found.append(f"from {node.module}")
        elif isinstance(node, ast.Attribute):
            name, of = node.attr, ast.unparse(node.value)
            is_looking = (of, name) == ("os", "open") or (of == "shutil" and name in OF_SHUTIL)
            is_looking |= of == "host.files"  # the adapter's own way
            if (name in ON_DISK or of == "shutil") and not is_looking:
                found.append(f"{of}.{name}")
            if of == "os" and name in OF_OS:
                found.append(f"{of}.{name}")
        elif isinstance(node, ast.Call):
            called, one = ast.unparse(node.func), len(node.args) == 1 and not node.keywords
            if called == "open" or (one and called.endswith(".replace")):
                found.append(called)
    return found


@pytest.mark.parametrize(
    "line",
    [
        "path.write_text('')",
        "Path('/a').write_bytes(b'')",
        "path.parent.mkdir(parents=True)",
        "path.symlink_to(other)",
        "path.rename(other)",
        "path.replace(other)",
        "path.with_name('.new').replace(path)",
        "path.unlink()",
        "each = map(Path.unlink, all)",
        "path.open('w')",
        "path.open()",
        "open('/a')",
        "os.replace('a', 'b')",
        "os.makedirs('a')",
        "os.unlink('a')",
        "os.mkdir('a')",
        "import shutil; shutil.rmtree('a')",
        "import shutil; remove = shutil.rmtree",
        "from shutil import rmtree",
        "from os import replace",
        "import compileall",
        "import tempfile",
    ],
)
def test_what_touches_the_disk_is_seen(line: str) -> None:
    assert len(touches_the_disk(line)) == 1


@pytest.mark.parametrize(
    "line",
    [
        "text.replace('a', 'b')",
        "dataclasses.replace(spec, servers=1)",
        "replace(spec, servers=1)",
        "now.replace(tzinfo=utc)",
        "host.files.write(path, '', None)",
        "host.files.remove(path)",
        "host.files.move(path, other)",
        "host.files.link(path, other)",
        "os.open(os.devnull, os.O_WRONLY)",
        "shutil.get_terminal_size()",
        "path.with_name('a')",
    ],
)
def test_what_does_not_touch_the_disk_may_stay(line: str) -> None:
    assert touches_the_disk(line) == []


def test_only_adapters_touch_the_disk() -> None:
    """Where ruff's rule of imports sees nothing, for pathlib is for naming files, too."""
    found = {
        str(path.relative_to(PRODUCT)): touches_the_disk(path.read_text())
        for path in MODULES
        if path.parent.name != "adapters"
    }
    assert {name: calls for name, calls in found.items() if calls} == {}


def test_only_the_clock_waits() -> None:
    """Also among the adapters, which ruff lets sleep: threads wait for their stop instead."""
    sleepers = [
        path.name for path in MODULES if re.search(r"\bsleep\(", path.read_text()) is not None
    ]
    assert sleepers == []
    assert "_woken.wait(" in (PRODUCT / "machine" / "adapters" / "clock.py").read_text()


def test_only_the_loop_feeds_the_watchdog() -> None:
    """Nowhere that another thread runs: watchers and adapters never do."""
    feeders = {path.name for path in MODULES if 'WATCHDOG="1"' in path.read_text()}
    called = {"cycle.py", "changes.py", "cluster_changes.py", "members.py"}
    assert feeders == {"daemon.py", *called}
    tree = ast.parse((PRODUCT / "agent" / "daemon.py").read_text())
    [watch] = [
        node for node in tree.body if isinstance(node, ast.FunctionDef) and node.name == "watch"
    ]
    assert "notify" not in ast.unparse(watch)


def test_every_module_says_what_it_is() -> None:
    silent = [path.name for path in MODULES if not ast.get_docstring(ast.parse(path.read_text()))]
    assert silent == []


def test_steps_stand_in_order_and_what_they_require_comes_first() -> None:
    names = [step.name for step in STEPS]
    page = (ROOT / "docs/how-it-works.md").read_text("utf-8")
    table = page.partition("| step |")[2].partition("\n\n")[0]
    assert re.findall(r"^\| (\w+) \|", table, re.MULTILINE) == names
    for position, step in enumerate(STEPS):
        assert set(step.requires) <= set(names[:position]), step.name


def test_a_step_module_is_observe_and_diff_and_diff_is_pure() -> None:
    """`diff` is given no host, so it cannot touch one."""
    for step in STEPS:
        assert list(inspect.signature(step.observe).parameters)[1] == "host", step.name
        assert list(inspect.signature(step.diff).parameters) == ["spec", "state"], step.name


CANARY = "canary-3f1b9c"
SAMPLES: dict[type, object] = {
    str: "word",
    int: 7,
    Path: Path("/etc/nodeagent/node.yaml"),
    Secret: Secret(CANARY),
    Container: Container(
        "consul", "image:1", ("consul",), ("agent",), (), "ab", token=Secret(CANARY)
    ),
    Service: Service("nodeagent", 0, (), {}),
    Policy: Policy("nodeagent-demo-worker", (("key", "a", "read"),)),
    Token: Token("accessor", ("policy",), "worker1", Secret(CANARY)),
    Request: Request("id", "generation", "sealed"),
    EngineRequest: EngineRequest("id", "10.10.0.21", 1, CANARY, CANARY, "", CANARY, CANARY),
    NodeTokens: NodeTokens(Secret(CANARY), {"generation": Secret(CANARY)}),
    ServerSecrets: ServerSecrets(Secret(CANARY), ("PEM",), {"ca": (Secret(CANARY),)}),
    RaftPeer: RaftPeer("id", "server1", "10.10.0.11"),
    bool: True,
    Spec: make_spec(),
    Change: PullImage("image:1"),
}


def every_change() -> list[Change]:
    """One of each kind, made from its fields; a kind with a new sort of field fails here."""
    found: list[Change] = []
    for module in (changes, cluster_changes, consul_changes, recovery_changes):
        for _, kind in inspect.getmembers(module, inspect.isclass):
            if kind.__module__ != module.__name__ or kind is Change:
                continue
            hints = inspect.get_annotations(kind, eval_str=True)
            assert dataclasses.is_dataclass(kind)
            made: Any = kind(**{name: sample(name, hint) for name, hint in hints.items()})
            found.append(made)
    return found


def sample(name: str, hint: Any) -> object:
    if name == "text" and hint is str:
        return f"secret: {CANARY}\n"
    if typing.get_origin(hint) is tuple:
        return ("10.10.0.12:2377", "10.10.0.13:2377")
    return next(SAMPLES[sort] for sort in SAMPLES if sort in (hint, *typing.get_args(hint)))


def test_there_are_changes_to_speak_of() -> None:
    assert len(every_change()) >= 18


@pytest.mark.parametrize("made", every_change(), ids=lambda made: type(made).__name__)
def test_every_change_is_one_short_sentence_and_shows_no_secret(made: Change) -> None:
    sentence = str(made)
    assert sentence != repr(made), "it has a sentence of its own"
    assert "\n" not in sentence
    assert 3 < len(sentence) <= 100
    assert sentence == sentence.strip()
    assert CANARY not in sentence
    assert CANARY not in repr(made)
    assert CANARY not in repr(change(made))


def test_a_secret_never_shows_itself() -> None:
    secret = Secret(CANARY)
    shown = f"{secret} {secret!r} {secret!s} {[secret]} { {'key': secret} }"
    assert CANARY not in shown
    assert secret.reveal() == CANARY
    with pytest.raises(TypeError):
        "".join([secret])  # type: ignore[list-item]


def test_join_tokens_are_shown_nowhere_on_the_way() -> None:
    """Neither in what the step has seen, nor in its plan, nor in any preview of it."""
    world = World()
    spec = make_spec(servers=1, join="[]")
    first = world.machine(spec, "10.10.0.11")
    for _ in range(3):
        run_cycle(spec, first.host, STEPS, lambda _: None)
    worker_spec = make_spec("worker", servers=1)
    worker = world.machine(worker_spec, "10.10.0.21")
    joins = 0

    def look(made: Change, host: object) -> None:
        nonlocal joins
        assert host is worker.host
        joins += type(made).__name__ == "JoinSwarm"
        assert "SWMTKN" not in f"{made} {made!r}"
        if type(made).__name__ == "JoinSwarm":
            seen = swarm.observe(worker_spec, worker.host)
            assert "SWMTKN" not in repr(seen)
            assert "SWMTKN" not in repr(tuple(preview(worker_spec, worker.host, STEPS)))
        made.apply(worker.host)

    for _ in range(6):  # it asks for a token of its own, and the server has to answer
        run_cycle(worker_spec, worker.host, STEPS, lambda _: None, look)
        run_cycle(spec, first.host, STEPS, lambda _: None)
    assert joins == 1
