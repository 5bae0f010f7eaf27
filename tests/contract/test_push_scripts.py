"""The simulated machines of the laptop's tests do what the real functions of `push` do.

Random sequences of commands are played. At each call, the machine's files are written to a
directory, and the real function runs there. Exit code and files have to be those of the simulation.
Only the programs that the functions start on a node are stand-ins.
"""

from __future__ import annotations

import functools
import inspect
import shutil
from pathlib import Path

import pytest

from nodeagent.core import paths
from nodeagent.core.errors import Exit
from nodeagent.laptop import maintenance_on_node
from nodeagent.laptop.push import push_on_node
from tests.unit.laptop.cluster_model import Node
from tests.unit.laptop.nodes import Shell
from tests.unit.laptop.sequences import Sequencer, use_simulated_adapters

SEEDS = 25
FILES = {
    "spec": paths.SPEC,
    "pushed_spec": paths.PUSHED_SPEC,
    "old_spec": paths.PUSH_OLD_SPEC,
    "old_release": paths.PUSH_OLD_RELEASE,
    "installed_digests": paths.PUSH_INSTALLED,
    "changed_json": paths.PUSH_CHANGED,
}
FUNCTIONS = (
    push_on_node.begin_push,
    maintenance_on_node.drain_for_command,
    push_on_node.install_spec,
    maintenance_on_node.undrain,
    push_on_node.finish_push,
)
REQUEST = Path("/drain-request")  # in place of the key in Consul
NODEAGENT = f"""#!/bin/sh
case "$*" in
validate*) ! grep -qF "$UNKNOWN_KEY" "$2" || exit {Exit.BAD_SPEC:d} ;;
"consul kv get"*)
    [ "$HAS_QUORUM" ] || {{ echo "Error querying Consul agent: 500" >&2; exit 1; }}
    [ -e "$ROOT{REQUEST}" ] || {{ echo "Error! No key exists at: $4" >&2; exit 1; }} ;;
"drain --back") rm "$ROOT{REQUEST}" ;;
drain*) touch "$ROOT{REQUEST}"; [ -z "$REFUSES_DRAIN" ] || exit {Exit.BLOCKED:d} ;;
"install --spec"*) cp "$3" "$ROOT{paths.SPEC}" ;;
*) exit 99 ;;
esac
"""
PROGRAMS = {
    "nodeagent": NODEAGENT,
    "python3": '#!/bin/sh\nshift; exec nodeagent "$@"\n',  # runs a release's file
    "systemctl": "#!/bin/sh\n",
    "sync": "#!/bin/sh\n",  # the simulation has no power cuts
}


def files_of(node: Node) -> dict[Path, str]:
    files = {path: text for name, path in FILES.items() if (text := getattr(node, name))}
    if node.drained_by:
        files[REQUEST] = ""
    if node.drained_by == "push":
        files[paths.PUSH_DRAINED] = node.drained_marker
    return files


def really_run(home, node, function, arguments, *, has_quorum):
    """Return the function's exit code, and all files that it leaves."""
    root = home / "root"
    shutil.rmtree(root, ignore_errors=True)
    for directory in (paths.SPEC.parent, paths.PUSH, paths.RUN.parent):
        Path(f"{root}{directory}").mkdir(parents=True)
    for path, text in files_of(node).items():
        Path(f"{root}{path}").write_text(text)
    with pytest.MonkeyPatch.context() as patch:
        for name, path in list(vars(paths).items()):
            if name.startswith("PUSH") or name in ("SPEC", "RUN"):
                patch.setattr(paths, name, Path(f"{root}{path}"))
        patch.setattr(paths, "LAUNCHER", home / "bin/nodeagent")
        patch.setenv("PATH", f"{home}/bin:/usr/bin:/bin")
        patch.setenv("ROOT", str(root))
        patch.setenv("UNKNOWN_KEY", node.unknown_key)
        patch.setenv("REFUSES_DRAIN", "yes" * node.refuses_drain)
        patch.setenv("HAS_QUORUM", "yes" * has_quorum)
        names = inspect.signature(function).parameters
        result = function(**dict(zip(names, arguments, strict=True)))
    left = {"/" / file.relative_to(root): file for file in root.rglob("*") if file.is_file()}
    return result.exit_code, {path: file.read_text() for path, file in left.items()}


@pytest.fixture(autouse=True)
def _programs(tmp_path: Path) -> None:
    (tmp_path / "bin").mkdir()
    for name, text in PROGRAMS.items():
        (tmp_path / "bin" / name).write_text(text)
        (tmp_path / "bin" / name).chmod(0o755)


def test_an_error_of_consul_does_not_make_the_owners_drain_ours(tmp_path: Path) -> None:
    drained = Node("alder", "10.0.0.1", drained_by="owner")
    drain, arguments = maintenance_on_node.drain_for_command, ("push", "key", False)
    result = really_run(tmp_path, drained, drain, arguments, has_quorum=False)
    assert result == (Exit.WAITING, files_of(drained))


def test_each_function_of_a_push_does_what_its_copy_does(monkeypatch, tmp_path):
    use_simulated_adapters(monkeypatch, tmp_path)
    compared, differences = set(), []

    def both(function, simulate, shell, node, *arguments):
        has_quorum = shell.model.has_quorum("consul")
        real = really_run(tmp_path, node, function, arguments, has_quorum=has_quorum)
        result = simulate(shell, node, *arguments)
        compared.add(function)
        if real != (result.exit_code, files_of(node)):
            differences.append((function, arguments, real, (result.exit_code, files_of(node))))
        return result

    for function in FUNCTIONS:
        method = functools.partial(both, function, getattr(Shell, function.__name__))
        monkeypatch.setattr(Shell, function.__name__, lambda *given, run=method: run(*given))
    for seed in range(SEEDS):
        Sequencer(seed, monkeypatch).play()
    assert differences[:1] == []
    assert compared == set(FUNCTIONS)
