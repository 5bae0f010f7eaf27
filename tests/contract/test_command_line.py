"""The program as a real process: its streams, its exit codes, and what it imports."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from nodeagent.core.errors import Exit
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.machine.linux.files import LocalFiles
from tests.lab.rig.host import wait_until
from tests.unit.commands.test_cli import SECURED
from tests.unit.expect import GOLDEN

COMPLETE = SECURED + "engine: {packages: docker}\n"  # user-data has no remark about it
HEAVY = ("consul", "docker", "requests", "dns", "psutil", "cryptography", "nacl")


def command(*argv: str, **options: Any) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, *argv], capture_output=True, text=True, check=False, **options
    )


@pytest.mark.parametrize(
    ("argv", "says"),
    [
        pytest.param(["validate", "--cluster-file", "-"], "standard input: valid", id="validate"),
        pytest.param(
            ["user-data", "--role", "server", "--secrets", "{keys}", "-"], "role: server", id="spec"
        ),
        pytest.param(
            ["user-data", "--role", "server", "--secrets", "-", "{spec}"], "cluster_key", id="keys"
        ),
        pytest.param(["diagnose", "--facts", "-"], "OK ", id="facts"),
    ],
)
def test_a_dash_is_standard_input(argv: list[str], says: str, spec: Path, keys: Path) -> None:
    spec.write_text(COMPLETE)
    source = spec
    if "--facts" in argv:
        source = GOLDEN / "facts.server.json"
    if says == "cluster_key":
        source = keys
    words = [word.format(keys=keys, spec=spec) for word in argv]
    result = command("-m", "nodeagent", *words, input=source.read_text())
    assert (result.returncode, result.stderr) == (0, "")
    assert says in result.stdout


def test_secrets_from_a_shells_pipe(spec: Path, keys: Path) -> None:
    """`--secrets <(pass show cluster)`: the shell gives /dev/fd/63 for it."""
    spec.write_text(COMPLETE)
    reader, writer = os.pipe()
    os.write(writer, keys.read_bytes())
    os.close(writer)
    words = ("user-data", "--role", "server", "--secrets", f"/dev/fd/{reader}", str(spec))
    result = command("-m", "nodeagent", *words, pass_fds=(reader,))
    os.close(reader)
    assert (result.returncode, result.stderr) == (0, "")
    assert "cluster_key" in result.stdout


@pytest.mark.parametrize(
    ("mode", "cluster", "warns"),
    [
        pytest.param(0o600, COMPLETE, False, id="for-its-owner"),
        pytest.param(0o640, COMPLETE, True, id="for-its-group-too"),
        pytest.param(0o644, COMPLETE, True, id="for-everybody"),
        pytest.param(0o644, f"{COMPLETE}security: off\n", False, id="without-keys-in-it"),
    ],
)
def test_keys_in_a_file_that_others_can_read_are_no_secret(
    mode: int, cluster: str, warns: bool, spec: Path, keys: Path
) -> None:
    spec.write_text(cluster)
    out = keys.with_name("server.yaml")
    out.touch()
    out.chmod(mode)
    words = ["user-data", "--role", "server", str(spec)]
    if "security" not in cluster:
        words += ["--secrets", str(keys)]
    with out.open("w") as file:
        done = subprocess.run(
            [sys.executable, "-m", "nodeagent", *words],
            stdout=file,
            stderr=subprocess.PIPE,
            text=True,
        )
    assert done.returncode == Exit.OK
    assert out.read_text().startswith("#cloud-config")
    warning = f"the output holds keys, and others can read that file (mode {mode:o}): chmod "
    assert done.stderr.startswith(warning) == warns
    assert done.stderr.count("\n") == warns


def test_the_probes_send_requests_without_the_heavy_libraries(tmp_path: Path) -> None:
    """`status CLUSTER` and `diagnose` would wait longer for those than for all answers."""
    script = (
        "import contextlib, sys; from nodeagent.core.errors import HostError\n"
        "from nodeagent.machine.probes.local_probes import LocalProbes\n"
        f"with contextlib.suppress(HostError): LocalProbes().get('unix:{tmp_path}/none:/info')\n"
        f"print([name for name in {HEAVY!r} if name in sys.modules])"
    )
    assert command("-c", script).stdout == "[]\n"


STATUS = ["status", "--wait", "--timeout", "0.01"]  # without --wait, it needs an installed node


@pytest.mark.parametrize("argv", [["--help"], STATUS, ["status", "--json"]], ids=" ".join)
def test_help_and_status_import_nothing_heavy(argv: list[str]) -> None:
    """It has to answer at once, on machines that have little."""
    script = (
        "import contextlib, sys; from nodeagent.cli import main\n"
        f"with contextlib.suppress(SystemExit): main({argv!r})\n"
        f"print([name for name in {HEAVY!r} if name in sys.modules], file=sys.stderr)"
    )
    assert command("-c", script).stderr.splitlines()[-1] == "[]"


OURS = "[name for name in sys.modules if name.startswith('nodeagent')]"


def test_status_imports_a_quarter_of_the_program() -> None:
    """Its modules take most of the time that the shortest commands take."""
    script = f"import sys; from nodeagent.cli import main; main({STATUS}); print({OURS})"
    own_modules = command("-c", script).stdout.splitlines()[-1]
    for name in ("spec", "machine.protocols", "machine.model", "agent.converge", "agent.steps"):
        assert f"'nodeagent.{name}'" not in own_modules
    script = f"import sys, nodeagent.machine.local_host, nodeagent.agent.step_order\nprint({OURS})"
    everything = command("-c", script).stdout.splitlines()[-1]
    assert "'nodeagent.agent.steps'" in everything
    assert 4 * own_modules.count("nodeagent") < everything.count("nodeagent")


@pytest.mark.parametrize(
    ("argv", "modules"),
    [(["--help"], []), (["stauts"], []), (["-v", "pause", "for", "update"], ["pause"])],
    ids=str,
)
def test_only_the_typed_verb_is_loaded(argv: list[str], modules: list[str]) -> None:
    script = (
        "import sys; from nodeagent import cli\n"
        "from nodeagent.commands.command_table import COMMANDS\n"
        f"parser = cli.make_parser({argv!r})\n"
        "names = {verb.module for verb in COMMANDS.values()}\n"
        "loaded = [name for name in names if f'nodeagent.commands.{name}' in sys.modules]\n"
        "print('uninstall' in parser.format_help(), loaded)"
    )
    assert command("-c", script).stdout.splitlines()[-1] == f"True {modules}"


def test_where_the_agent_reports_its_steps_nothing_heavy_is_loaded(tmp_path: Path) -> None:
    script = (
        "import sys; from pathlib import Path; from nodeagent.core import paths\n"
        "from nodeagent.diagnose import steps\n"
        "from nodeagent.machine.process import threads\n"
        f"paths.STEPS_SOCKET = Path({str(tmp_path / 'steps.sock')!r}); rows = []\n"
        "threads.serve_socket(paths.STEPS_SOCKET, lambda report: report({'name': 'dns'}))\n"
        "steps.query_step_states(rows.append)\n"
        f"print(rows, [name for name in {HEAVY!r} if name in sys.modules])"
    )
    assert command("-c", script).stdout.splitlines()[-1] == "[{'name': 'dns'}] []"


def after_run(spec: Path, expression: str) -> str:
    """Exit code and value, in a new process whose `run` ends before its first round."""
    script = (
        "import sys; from pathlib import Path; from nodeagent import cli\n"
        "from nodeagent.core import paths; from nodeagent.commands import internal_commands\n"
        "internal_commands.require_root = lambda _: None\n"
        "paths.AGENT_LOCK = Path('/dev/null/alive')\n"
        f"code = cli.main(['run', '--spec', {str(spec)!r}])\n"
        "from nodeagent.machine.process import helper_process\n"
        f"print(int(code), {expression})"
    )
    return command("-c", script).stdout.splitlines()[-1]


HAS_STEPS = "'nodeagent.agent.step_order' in sys.modules"


HAS_KEYS = "helper_process.PKI_PROCESS.running is not None"


def test_run_loads_what_diagnoses_only_after_a_failure(spec: Path) -> None:
    said = after_run(spec, f"{HAS_STEPS}, 'nodeagent.diagnose' in sys.modules")
    assert said == f"{int(Exit.WAITING)} True False"


def test_run_starts_the_helper_process_before_it_needs_it(spec: Path) -> None:
    assert after_run(spec, HAS_KEYS) == f"{int(Exit.WAITING)} True"


def test_run_without_a_spec_loads_no_steps_and_no_keys() -> None:
    """So it runs at each first boot of an image, and takes the processor from cloud-init."""
    said = after_run(Path("/none"), f"{HAS_STEPS}, {HAS_KEYS}")
    assert said == f"{int(Exit.BAD_SPEC)} False False"


@pytest.mark.parametrize("module", ["agent.install", "agent.boot"])
def test_what_runs_before_the_agent_loads_only_the_steps_it_needs(module: str) -> None:
    swarm_step = "nodeagent.agent.steps.swarm"
    script = f"import sys, nodeagent.{module}; print({swarm_step!r} in sys.modules)"
    assert command("-c", script).stdout == "False\n"


@pytest.mark.parametrize(
    "module",
    [
        "local_host",
        "probes.local_probes",
        "backup.tools",
        "swarm.overlay",
    ],
)
def test_importing_an_adapter_loads_no_client_library(module: str) -> None:
    """The verbs that systemd runs before the daemons delay their start."""
    script = (
        f"import sys, nodeagent.machine.{module}\n"
        "print({'consul', 'docker', 'requests'} & set(sys.modules))"
    )
    assert command("-c", script).stdout == "set()\n"


def test_an_archive_is_unpacked_without_the_libraries_for_registries() -> None:
    script = (
        "import sys; from nodeagent.machine.docker import archives\n"
        "print({'docker', 'requests'} & set(sys.modules))"
    )
    assert command("-c", script).stdout == "set()\n"


def test_the_test_of_imports_can_see_them() -> None:
    script = (
        "import sys; import nodeagent.machine.consul.sdk, nodeagent.machine.docker.sdk\n"
        f"print([name for name in {HEAVY!r} if name in sys.modules], file=sys.stderr)"
    )
    assert "'consul', 'docker', 'requests'" in command("-c", script).stderr.splitlines()[-1]


@pytest.mark.parametrize("accident", ["sigterm", "closed-terminal"])
def test_a_changing_command_is_interrupted_while_ssh_hangs(accident: str, tmp_path: Path) -> None:
    """The stand-in for ssh answers only `-G`. It hangs for longer than this test waits."""
    ssh = tmp_path / "ssh"
    ssh.write_text('#!/bin/sh\n[ "$1" = -G ] && exit\ntouch hangs\nexec sleep 600\n')
    ssh.chmod(0o755)
    (tmp_path / "demo").mkdir()
    server = Target("server1", "192.0.2.11", "192.0.2.11", "server")
    ClusterDirectory(tmp_path / "demo", LocalFiles()).write_machines([server])
    terminal, its_side = os.openpty()
    command = ["env", "--default-signal=HUP", "setsid", "--ctty"]  # the tests may run under nohup
    command += [sys.executable, "-m", "nodeagent", "push", "demo"]
    environment = {**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}"}
    streams = dict.fromkeys(("stdin", "stdout", "stderr"), its_side)
    (tmp_path / "demo/cluster.yaml").write_text("cluster: demo\n")
    with subprocess.Popen(command, cwd=tmp_path, env=environment, **streams) as process:
        os.close(its_side)
        wait_until((tmp_path / "hangs").exists, 30, "ssh to be started")
        if accident == "sigterm":
            process.terminate()
        else:
            os.close(terminal)
        assert process.wait(timeout=60) == 130
    if accident == "sigterm":
        assert b"interrupted. To continue, run:" in os.read(terminal, 4096)
        os.close(terminal)


def test_a_relayed_command_that_prints_nothing_notices_that_its_reader_has_gone() -> None:
    script = (
        "import time; from nodeagent.machine.standard_streams import interruptions\n"
        "with interruptions: interruptions.watch_output(); print(flush=True); time.sleep(600)"
    )
    streams: Any = dict.fromkeys(("stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([sys.executable, "-c", script], **streams) as process:
        assert process.stdout
        process.stdout.readline()
        process.stdout.close()
        assert b"KeyboardInterrupt" in process.communicate(timeout=60)[1]


def test_a_reader_that_goes_away_is_no_error() -> None:
    script = (
        "import os, sys; from nodeagent.cli import main\n"
        "reader, writer = os.pipe(); os.dup2(writer, 1); os.close(writer); os.close(reader)\n"
        "code = main(['schema']); sys.exit(code)"
    )
    result = command("-c", script)
    assert (result.returncode, result.stderr) == (0, "")


@pytest.mark.parametrize("words", ["schema", "validate {spec}", "diagnose --list", "status --json"])
@pytest.mark.parametrize("is_closed", [False, True], ids=["full", "closed"])
def test_output_that_goes_nowhere_is_one_message(words: str, is_closed: bool, spec: Path) -> None:
    with open("/dev/full", "w") as full:
        result = subprocess.run(
            [sys.executable, "-m", "nodeagent", *words.format(spec=spec).split()],
            stdout=full,
            stderr=subprocess.PIPE,
            preexec_fn=(lambda: os.close(1)) if is_closed else None,
            text=True,
            check=False,
        )
    cause = "Bad file descriptor" if is_closed else "No space left on device"
    assert result.stderr == f"nodeagent: could not write to standard output: {cause}\n"
    assert result.returncode == Exit.WAITING


def test_with_every_stream_closed_the_exit_code_is_right(spec: Path) -> None:
    spec.write_text("")
    words = [sys.executable, "-m", "nodeagent", "validate", str(spec)]
    assert subprocess.run(words, preexec_fn=lambda: os.closerange(0, 3)).returncode == Exit.BAD_SPEC


def test_what_is_written_for_machines_is_utf_8_in_every_locale(spec: Path) -> None:
    """cloud-init cannot read Latin-1, and drops the whole of it."""
    text = SECURED + 'security: off\nengine: {options: {labels: ["site=Zürich"]}}\n'
    spec.write_text(text, "utf-8")
    result = subprocess.run(
        [sys.executable, "-m", "nodeagent", "user-data", "--role", "server", str(spec)],
        env={**os.environ, "PYTHONIOENCODING": "latin-1"},  # as LC_ALL=en_US has it
        capture_output=True,
        check=True,
    )
    assert "site=Zürich" in result.stdout.decode("utf-8")


def test_python_dash_m_runs_the_program(spec: Path) -> None:
    result = command("-m", "nodeagent", "validate", str(spec))
    assert (result.returncode, result.stdout) == (0, f"{spec}: valid\n")


def test_a_bug_shows_its_traceback_and_exits_with_1() -> None:
    script = (
        "from nodeagent import cli\n"
        "from nodeagent.spec import json_schema as schema\n"
        "schema.json_schema = lambda: 1 / 0\n"
        "raise SystemExit(cli.main(['schema']))"
    )
    result = command("-c", script)
    assert result.returncode == Exit.BUG
    assert "ZeroDivisionError" in result.stderr
