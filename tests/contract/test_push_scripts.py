"""The simulated machines of the laptop's tests do what the real scripts of `push` do.

Random sequences of verbs are played. At each script, the machine's files are written to a
directory, and a real shell runs the script there. Exit code and files have to be those of the
simulation. Only the programs that the scripts call on a node are stand-ins.
"""

from __future__ import annotations

import shutil
import subprocess
from collections import Counter
from pathlib import Path

import pytest

from nodeagent.core import paths
from nodeagent.core.errors import Exit
from nodeagent.laptop import maintenance
from nodeagent.laptop.push import node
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


def really_run(
    home: Path,
    node: Node,
    script: str,
    arguments: tuple[str, ...],
    stdin: bytes,
    *,
    has_quorum: bool,
) -> tuple[int, dict[Path, str]]:
    """Return the script's exit code, and all files that it leaves."""
    root = home / "root"
    shutil.rmtree(root, ignore_errors=True)
    for directory in (paths.SPEC.parent, paths.PUSH, paths.RUN.parent):
        Path(f"{root}{directory}").mkdir(parents=True)
        script = script.replace(f"{directory}", f"{root}{directory}")
    for path, text in files_of(node).items():
        Path(f"{root}{path}").write_text(text)
    environment = {"PATH": f"{home}/bin:/usr/bin:/bin", "ROOT": str(root)}
    environment |= {"UNKNOWN_KEY": node.unknown_key, "REFUSES_DRAIN": "yes" * node.refuses_drain}
    environment["HAS_QUORUM"] = "yes" * has_quorum
    done = subprocess.run(["sh", "-c", script, "sh", *arguments], input=stdin, env=environment)
    left = {"/" / file.relative_to(root): file for file in root.rglob("*") if file.is_file()}
    return done.returncode, {path: file.read_text() for path, file in left.items()}


@pytest.fixture(autouse=True)
def _programs(tmp_path: Path) -> None:
    (tmp_path / "bin").mkdir()
    for name, text in PROGRAMS.items():
        (tmp_path / "bin" / name).write_text(text)
        (tmp_path / "bin" / name).chmod(0o755)


def test_an_error_of_consul_does_not_make_the_owners_drain_ours(tmp_path: Path) -> None:
    drained = Node("alder", "10.0.0.1", drained_by="owner")
    empty_archive = bytes(10240)
    result = really_run(
        tmp_path, drained, maintenance.DRAIN_SCRIPT, ("key", ""), empty_archive, has_quorum=False
    )
    assert result == (Exit.WAITING, files_of(drained))


def test_each_script_of_a_push_does_what_its_copy_does(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    use_simulated_adapters(monkeypatch, tmp_path)
    names = {
        node.BEGIN_SCRIPT: "begin",
        maintenance.DRAIN_SCRIPT: "drain",
        node.INSTALL_SCRIPT: "install",
        maintenance.UNDRAIN_SCRIPT: "undrain",
        node.FINISH_SCRIPT: "finish",
    }
    simulate, compared, differences = Shell._change, Counter[str](), []

    def both(
        shell: Shell, node: Node, script: str, arguments: tuple[str, ...], stdin: bytes
    ) -> int:
        if script not in names:
            return simulate(shell, node, script, arguments, stdin)
        has_quorum = shell.model.has_quorum("consul")
        real = really_run(tmp_path, node, script, arguments, stdin, has_quorum=has_quorum)
        exit_code = simulate(shell, node, script, arguments, stdin)
        compared[names[script]] += 1
        if real != (exit_code, files_of(node)):
            differences.append((names[script], arguments, real, (exit_code, files_of(node))))
        return exit_code

    monkeypatch.setattr(Shell, "_change", both)
    for seed in range(SEEDS):
        Sequencer(seed, monkeypatch).play()
    assert differences[:1] == []
    assert compared.keys() == set(names.values())
