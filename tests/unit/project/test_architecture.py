"""Rules of the house that a machine can check."""

from __future__ import annotations

import ast
import dataclasses
import functools
import graphlib
import importlib
import importlib.util
import inspect
import re
import subprocess
import sys
import types
import typing
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import pytest

from nodeagent.agent.converge.changes import Change, PullImage
from nodeagent.agent.converge.cycle import preview, run_cycle
from nodeagent.agent.converge.plan import Step, change
from nodeagent.agent.step_order import STEPS
from nodeagent.agent.steps import swarm
from nodeagent.core.errors import Secret
from nodeagent.machine.model import Container
from nodeagent.machine.swarm.nodes import NodeDescription
from nodeagent.machine.swarm.services import SwarmService, SwarmTask
from nodeagent.shared.reason_codes import ReasonCode
from nodeagent.spec.cluster_secrets import NodeTokens, ServerSecrets
from nodeagent.spec.spec import NodeSpec, Spec
from nodeagent.spec.worker_requests import EngineRequest
from tests.unit.fakes import World, make_spec

ROOT = Path(__file__).parents[3]
PRODUCT = ROOT / "nodeagent"
RUFF = Path(sys.executable).with_name("ruff")
#: The text of every file of the program, by its path below nodeagent/.
SOURCES = {
    str(path.relative_to(PRODUCT)): path.read_text("utf-8")
    for path in sorted(PRODUCT.rglob("*.py"))
}
ADAPTERS = "machine/"


@functools.cache
def nodes_of(text: str) -> tuple[ast.AST, ...]:
    """Return all nodes of a module's syntax tree, the module's own first."""
    return tuple(ast.walk(ast.parse(text)))


def module_name(file: str) -> str:
    """Return `nodeagent.core.paths` for `core/paths.py`, or an `__init__.py`'s package."""
    name = f"nodeagent/{file}".removesuffix(".py").removesuffix("/__init__")
    return name.replace("/", ".")


FILES = {module_name(file): file for file in SOURCES}


def every_definition() -> list[object]:
    """Return what the program's modules hold at their top level; `__main__` would run it."""
    found: list[object] = []
    for file in SOURCES:
        if file != "__main__.py":
            found += vars(importlib.import_module(module_name(file))).values()
    return found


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
        "import consul",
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
    assert "TID251" in ruff(probe, "nodeagent/agent/probe.py")
    assert "TID251" in ruff(probe, "nodeagent/probe.py")
    assert "TID251" not in ruff(probe, "nodeagent/machine/docker/probe.py")


def test_a_sleep_by_any_name_is_seen() -> None:
    probe = '"""Probe."""\n\nimport time\n\ntime.sleep(1)\n'
    assert "TID251" in ruff(probe, "nodeagent/daemon_probe.py")


def test_ruff_looks_at_every_file() -> None:
    """It skips what .gitignore names, and any folder that is called `build` or `dist`."""
    command = [str(RUFF), "check", "--show-files", "nodeagent"]
    shown = subprocess.run(command, capture_output=True, text=True, cwd=ROOT, check=True).stdout
    assert {str(PRODUCT / file) for file in SOURCES} - set(shown.splitlines()) == set()


def layers() -> dict[str, str]:
    """Each layer in the page's table, from the top down, and the highest that it may import."""
    page = (ROOT / "docs/how-it-works.md").read_text("utf-8")
    table = page.partition("| may import |\n")[2].partition("\n\n")[0]
    row = r"^\| `([\w./]+)` \|.*\| (?:`([\w./]+)`|nothing) \|$"
    return dict(re.findall(row, table, re.MULTILINE))


def layer_of(file: str, known: Iterable[str]) -> str:
    """Return the innermost of the known folders that has this file."""
    return max((layer for layer in known if file.startswith(layer)), key=len)


def imported_by(file: str, text: str) -> set[str]:
    """The modules of ours that a file imports, at its top or when it runs."""
    package = ".".join(Path("nodeagent", file).parent.parts)
    found = set()
    for node in nodes_of(text):
        if isinstance(node, ast.Import):
            found |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            source = importlib.util.resolve_name("." * node.level + (node.module or ""), package)
            for alias in node.names:
                module = f"{source}.{alias.name}"
                found.add(module if module in FILES else source)
    return (found & FILES.keys()) - {"nodeagent"}


@pytest.mark.parametrize(
    "line",
    [
        "import nodeagent.agent",
        "from nodeagent import agent",
        "from nodeagent.agent import NAME",
        "from .. import agent",
        "from ..agent import NAME",
        "def later():\n    from nodeagent.agent import NAME",
    ],
)
def test_an_import_in_any_form_is_seen(line: str) -> None:
    assert "nodeagent.agent" in imported_by("spec/probe.py", line)


def test_a_folder_imports_only_what_is_below_it() -> None:
    """So neither the agent nor the laptop's commands import another of the three programs."""
    highest = layers() | {"__init__.py": "", "__main__.py": "cli.py"}
    order = list(highest)
    upwards = []
    for file, text in SOURCES.items():
        here = layer_of(file, order)
        allowed = order[order.index(highest[here]) :] if highest[here] else []
        upwards += [
            f"{file} imports {other}"
            for other in imported_by(file, text)
            if layer_of(FILES[other], order) not in (here, *allowed)
        ]
    assert upwards == []


def test_no_imports_form_a_circle() -> None:
    """Also those in a function, and those for annotations."""
    imports = {module_name(file): imported_by(file, text) for file, text in SOURCES.items()}
    graphlib.TopologicalSorter(imports).prepare()  # its CycleError names the modules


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
    for node in nodes_of(text):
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
        file: touches_the_disk(text)
        for file, text in SOURCES.items()
        if not file.startswith(ADAPTERS)
    }
    assert {name: calls for name, calls in found.items() if calls} == {}


def test_only_the_clock_waits() -> None:
    """Also among the adapters, which ruff lets sleep: threads wait for their stop instead."""
    sleepers = [file for file, text in SOURCES.items() if re.search(r"\bsleep\(", text)]
    assert sleepers == []
    assert "_woken.wait(" in SOURCES[f"{ADAPTERS}clock.py"]


def test_the_public_part_of_a_wait_quotes_no_error() -> None:
    for file, text in SOURCES.items():
        for node in nodes_of(text):
            if isinstance(node, ast.Call) and ast.unparse(node.func) == "wait" and node.args:
                awaited = ast.unparse(node.args[0])
                assert not re.search(r": |[{.]\w*(error|message|reason|cause)", awaited), file


def test_every_module_says_what_it_is() -> None:
    silent = []
    for file, text in SOURCES.items():
        module = nodes_of(text)[0]
        if not ast.get_docstring(module):
            silent.append(file)
    assert silent == []


def test_the_modules_that_the_page_names_exist() -> None:
    page = (ROOT / "docs/how-it-works.md").read_text("utf-8")
    named = set(re.findall(r"`([\w/]+/\w+\.py)`", page))
    folders = ("", "laptop/", "agent/features/")  # the page says where it leaves these out
    assert len(named) > 50
    assert {name for name in named if not any(each + name in SOURCES for each in folders)} == set()


def test_steps_stand_in_order_and_what_they_require_comes_first() -> None:
    names = [step.name for step in STEPS]
    page = (ROOT / "docs/how-it-works.md").read_text("utf-8")
    table = page.partition("| step |")[2].partition("\n\n")[0]
    assert re.findall(r"^\| (\w+) \|", table, re.MULTILINE) == names
    for position, step in enumerate(STEPS):
        assert set(step.requires) <= set(names[:position]), step.name


def test_a_step_module_is_observe_and_diff_and_diff_is_pure() -> None:
    """`diff` is given no host, so it cannot touch one."""
    defined = [step for step in every_definition() if isinstance(step, Step)]
    assert {step.name for step in defined} > {step.name for step in STEPS}
    for step in (*STEPS, *defined):
        assert parameters_of(step.observe)[1] == "host", step.name
        assert parameters_of(step.diff) == ["spec", "state"], step.name
        if step.undo is not None:
            assert parameters_of(step.undo) == ["spec", "state"], step.name


@pytest.mark.parametrize("code", [code for code in typing.get_args(ReasonCode) if code])
def test_each_reason_code_is_given_and_read(code: str) -> None:
    """The cases of `diagnose` write codes by hand, and pass even if no step gives them."""
    naming = [text for text in SOURCES.values() if f'"{code}"' in text]
    assert len(naming) >= 3, "it is defined in one module, given in another and read in a third"


def parameters_of(function: Any) -> list[str]:
    return [name.lstrip("_") for name in inspect.signature(function).parameters]


CANARY = "canary-3f1b9c"
#: Fields of these names hold secrets in plain text: a file's content, or a service's environment.
CONFIDENTIAL = re.compile(r"text|spec|previous|listed|entries|.*(secret|password|token)s?")
NOT_CONFIDENTIAL = {
    "PublishSwarm.manager_token",  # the name of a key in Consul
    "FormerNode.tokens",  # their descriptions
    "Backup.spec",  # node.yaml, which has no secrets
}
#: For types that `sample` cannot make from their fields, or would make without their secrets.
SAMPLES: dict[object, object] = {
    bool: True,
    int: 7,
    float: 7.0,
    bytes: CANARY.encode(),
    Path: Path("/etc/nodeagent/node.yaml"),
    Secret: Secret(CANARY),
    Container: Container(
        "consul", "image:1", ("consul",), ("agent",), (), "ab", token=Secret(CANARY)
    ),
    EngineRequest: EngineRequest("id", "10.10.0.21", 1, CANARY, CANARY, "", CANARY, CANARY),
    NodeTokens: NodeTokens(Secret(CANARY), {"generation": Secret(CANARY)}),
    ServerSecrets: ServerSecrets(Secret(CANARY), ("PEM",), {"ca": (Secret(CANARY),)}),
    NodeDescription: NodeDescription(),
    SwarmTask: SwarmTask({}),
    SwarmService: SwarmService.with_spec({"Name": "web", "Labels": {"password": CANARY}}),
    Spec: make_spec(),
    NodeSpec: make_spec(),
    Change: PullImage("image:1"),
}


def is_change(kind: object) -> bool:
    """Whether it is a class of the program with the method `apply(host)`, also by inheritance."""
    if not inspect.isclass(kind) or kind is Change:
        return False
    apply = getattr(kind, "apply", None)
    return inspect.isfunction(apply) and "Host" in apply.__annotations__.values()


CHANGES: list[Any] = sorted(set(filter(is_change, every_definition())), key=repr)


def sample(hint: Any, *, is_confidential: bool = False) -> Any:
    """Return a value of a type, with the canary wherever it can hold a secret."""
    origin = typing.get_origin(hint)
    arguments = typing.get_args(hint)
    if hint in SAMPLES:
        return SAMPLES[hint]
    if hint in (str, Any, object):
        return CANARY if is_confidential else "word"
    if dataclasses.is_dataclass(hint):
        return sample_record(hint)
    if origin is typing.Literal:
        return arguments[0]
    if origin in (typing.Union, types.UnionType):
        return sample(arguments[0], is_confidential=is_confidential)
    if origin is None:
        assert typing.Protocol in hint.__bases__, f"SAMPLES lacks {hint}"
        return None  # an adapter
    if issubclass(origin, Mapping):
        return {"name": sample(arguments[1], is_confidential=is_confidential)}
    items = [sample(item, is_confidential=is_confidential) for item in arguments if item is not ...]
    if origin is tuple and ... not in arguments:
        return tuple(items)
    return tuple(items * 2)


def sample_record(kind: Any) -> Any:
    """Return an instance of a dataclass, with a sample in each field."""
    hints = typing.get_type_hints(kind)
    values = {}
    for field in dataclasses.fields(kind):
        is_confidential = not field.repr or CONFIDENTIAL.fullmatch(field.name) is not None
        if f"{kind.__name__}.{field.name}" in NOT_CONFIDENTIAL:
            is_confidential = False
        if field.init:
            values[field.name] = sample(hints[field.name], is_confidential=is_confidential)
    return kind(**values)


def test_every_change_in_the_sources_is_found() -> None:
    """Importing does not find one that is defined inside a function or a class."""
    written = set()
    for file, text in SOURCES.items():
        for node in nodes_of(text):
            if isinstance(node, ast.ClassDef) and any(map(is_apply, node.body)):
                written.add(f"{module_name(file)}.{node.name}")
    found = {f"{kind.__module__}.{kind.__name__}" for kind in CHANGES}
    assert written - found == {
        "nodeagent.agent.converge.changes.Change",  # the protocol
        "nodeagent.machine.swarm.raft_store.SwarmStore",  # it applies an entry of the Raft log
    }


def is_apply(statement: ast.stmt) -> bool:
    return isinstance(statement, ast.FunctionDef) and statement.name == "apply"


@pytest.mark.parametrize("kind", CHANGES, ids=lambda kind: kind.__name__)
def test_every_change_is_one_short_message_and_shows_no_secret(kind: type[Change]) -> None:
    made = sample_record(kind)
    message = str(made)
    assert message != repr(made), "it has a message of its own"
    assert "\n" not in message
    assert 3 < len(message) <= 100
    assert message == message.strip()
    assert CANARY not in message
    assert CANARY not in repr(made)
    assert CANARY not in repr(change(made))


def test_a_secret_never_shows_itself() -> None:
    secret = Secret(CANARY)
    shown = f"{secret} {secret!r} {secret!s} {[secret]} { {'key': secret} }"
    assert CANARY not in shown
    assert secret.reveal() == CANARY
    with pytest.raises(TypeError):
        "".join([secret])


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
