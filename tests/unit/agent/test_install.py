"""Installing again changes nothing; after a kill between any two changes the next run makes up."""

from __future__ import annotations

import copy
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import pytest

from nodeagent import __version__
from nodeagent.agent import install
from nodeagent.agent.install import PENDING_MARKER, ProgramLocation
from nodeagent.core import paths
from nodeagent.core.errors import Exit, RefusedError, Secret, SpecError, UsageError
from nodeagent.machine.model import Unit
from nodeagent.machine.pki.local_pki import LocalPki
from nodeagent.machine.protocols import Host
from nodeagent.spec.cluster_secrets import dump, for_workers, new
from nodeagent.spec.spec import Spec, parse
from tests.unit.fakes import FakeFiles
from tools import shell_files

UNITS = Path(__file__).parents[3] / "systemd"
SPEC = "cluster: demo\nrole: server\nservers: 1\naddress: eth1\nsecurity: off\n"
OTHER_SPEC = SPEC.replace("demo", "other")
WRONG_SPEC = SPEC.replace("server\n", "boss\n")
SECURED = SPEC.replace("security: off", "join: [10.10.0.11]")
PKI = LocalPki()
MADE = new(PKI, 0)
KEY = MADE.cluster_key.reveal()
SERVER = dump(MADE)
NEXT_SERVER = dump(replace(MADE, serial=2))
NEXT_OTHER = dump(replace(new(PKI, 0), serial=2))
WORKER = dump(for_workers(MADE, parse(SECURED, "test", Spec), PKI, 0))
NEXT_WORKER = Secret(WORKER.reveal().replace('"serial": 0', '"serial": 2'))
VENV = ProgramLocation("/usr/bin/python3", Path("/opt/x"), Path("/opt/x"), False)
NEWER = ProgramLocation("/usr/bin/python3", Path("/opt/y"), Path("/opt/y"), False)
RELEASE = ProgramLocation(
    "/usr/bin/python3",
    Path("/root/.shiv/nodeagent_1/site-packages"),
    Path("/opt/nodeagent/lib/9-1/site-packages"),
    True,
)


class Refused(Exception):
    """A call that installing has no reason to make."""


class Disk(FakeFiles):
    """The fake file system, with modes checked: what may hold a secret is for root alone."""

    def write(self, path: Path, text: str, mode: int | None) -> None:
        secret = (
            path in (paths.SPEC, paths.SECRETS, PENDING_MARKER) or path.parent == paths.ORIGINALS
        )
        if secret or path == paths.LAUNCHER or path.parent == paths.UNITS:
            assert mode == (0o600 if secret else 0o755 if path == paths.LAUNCHER else 0o644)
        super().write(path, text, mode)


@dataclass
class Node:
    """A node's files, service manager and Engine's version: any other part refuses every call."""

    is_booted: bool = True
    files: Disk = field(default_factory=Disk)
    starts: int = 0
    reloads: int = 0

    def __post_init__(self) -> None:
        for program in (VENV, NEWER, RELEASE):
            self.files.write(program.source / "nodeagent/cli.py", str(program.source), 0o644)

    @property
    def host(self) -> Host:
        parts = {name: Nothing() for name in Host.__dataclass_fields__}
        parts |= {"files": self.files, "pki": PKI, "systemd": self, "engine_program": self}
        return Host(**parts)

    @property
    def content(self) -> tuple[dict[Path, str], dict[Path, Path], set[Path]]:
        return self.files.texts, self.files.links, self.files.directories

    def version(self) -> str:
        return "26.1.5"

    # systemd

    def is_running(self) -> bool:
        return self.is_booted

    def unit(self, name: str) -> Unit:
        self.booted()
        assert name == paths.AGENT_UNIT
        return Unit("loaded", "active" if self.starts else "inactive")

    def enable(self, name: str) -> None:
        assert self.files.exists(paths.UNITS / name), "enabled before it was there"
        self.files.link(install.BOOT_UNIT_LINKS[name], paths.UNITS / name)

    def daemon_reload(self) -> None:
        self.booted()
        self.reloads += 1

    def restart_no_block(self, name: str) -> None:
        self.booted()
        assert name == paths.AGENT_UNIT
        self.starts += 1

    def booted(self) -> None:
        if not self.is_booted:
            raise Refused("there is no service manager in a chroot")


class Nothing:
    def __getattr__(self, name: str) -> object:
        raise Refused(name)


def run(
    node: Node,
    spec: str | None = None,
    secrets: Secret | None = None,
    *,
    start: bool = True,
    program: ProgramLocation = VENV,
    kill_after: int | None = None,
) -> list[str]:
    """Make the changes of a plan, all or the first `kill_after`; return all their messages."""
    changes = install.plan(node.host, spec, secrets, start=start, program=program)
    for change in changes[:kill_after]:
        change.apply(node.host)
    return [str(change) for change in changes]


def test_a_fresh_machine_gets_everything() -> None:
    node = Node()
    assert run(node, SPEC, SERVER) == [
        "write /run/nodeagent/install-pending",
        "write /opt/nodeagent/nodeagent",
        "link /usr/local/bin/nodeagent to /opt/nodeagent/nodeagent",
        *(f"write /etc/systemd/system/{name}" for name in sorted(os.listdir(UNITS))),
        "write /etc/systemd/system/nodeagent-engine.service.d/nodeagent.conf",
        "create /etc/nodeagent, for root only",
        "write /etc/nodeagent/secrets.json",
        "write /etc/nodeagent/node.yaml",
        "enable nodeagent-identity.service",
        "enable nodeagent.service",
        "have systemd read its units again",
        "start nodeagent.service, or restart it if it is running",
        "remove /run/nodeagent/install-pending",
    ]
    assert node.files.texts[paths.SPEC] == SPEC
    assert node.files.texts[paths.SECRETS] == SERVER.reveal()
    assert (node.starts, node.reloads) == (1, 1)


def test_the_installed_program_reports_its_changed_files() -> None:
    node = Node()
    run(node, SPEC, program=RELEASE)
    installed = replace(RELEASE, source=RELEASE.target)
    assert install.repair_changes(node.host, installed) == ()
    dns_unit = paths.UNITS / paths.DNS_UNIT
    node.files.texts[dns_unit] = ""
    node.files.remove(install.BOOT_UNIT_LINKS[paths.AGENT_UNIT])
    assert [str(change) for change in install.repair_changes(node.host, installed)] == [
        f"write {dns_unit}",
        f"enable {paths.AGENT_UNIT}",
    ]
    assert install.repair_changes(node.host, VENV) == (), "it runs from elsewhere"


def test_shells_that_are_there_learn_the_verbs() -> None:
    shell_files.write()
    node, (bash, *other_shells) = Node(), paths.SHELL_FILES
    node.files.write(bash.with_name("git"), "", 0o644)
    run(node, SPEC)
    complete = (
        "COMP_WORDS=(nodeagent secrets rotate g) COMP_CWORD=3\n"
        "_shtab_nodeagent nodeagent g rotate; echo ${COMPREPLY[*]}"
    )
    script = f"{node.files.texts[bash]}\n{complete}"
    done = subprocess.run(["bash", "-c", script], capture_output=True, text=True, check=True)
    assert done.stdout == "gossip\n"
    assert node.files.texts.keys().isdisjoint(other_shells)
    assert run(node, SPEC) == []


@pytest.mark.parametrize(
    ("before", "again", "expected"),
    [
        pytest.param([{"spec": SPEC}], {"spec": SPEC}, [], id="the-same-again"),
        pytest.param([{"spec": SPEC}], {}, [], id="the-same-without-naming-the-spec"),
        pytest.param(
            [{"spec": SPEC}],
            {"spec": OTHER_SPEC},
            [
                "write /run/nodeagent/install-pending",
                "write /var/lib/nodeagent/originals/node.yaml.e755712c",
                "write /etc/nodeagent/node.yaml",
                "start nodeagent.service, or restart it if it is running",
                "remove /run/nodeagent/install-pending",
            ],
            id="another-spec-keeps-the-old-one",
        ),
        pytest.param(
            [{"spec": SPEC, "secrets": SERVER}],
            {"spec": SPEC, "secrets": SERVER},
            [],
            id="the-same-secrets-again",
        ),
        pytest.param(
            [{"spec": SPEC, "secrets": Secret("old")}],
            {"secrets": SERVER},
            [
                "write /run/nodeagent/install-pending",
                "write /var/lib/nodeagent/originals/secrets.json.cba06b57",
                "write /etc/nodeagent/secrets.json",
                "start nodeagent.service, or restart it if it is running",
                "remove /run/nodeagent/install-pending",
            ],
            id="other-secrets-keep-the-old-ones",
        ),
        pytest.param(
            [{"spec": SPEC}],
            {"program": RELEASE},
            [
                "write /run/nodeagent/install-pending",
                "copy the program to /opt/nodeagent/lib/9-1/site-packages",
                "write /opt/nodeagent/nodeagent",
                "have systemd read its units again",
                "start nodeagent.service, or restart it if it is running",
                "remove /run/nodeagent/install-pending",
            ],
            id="a-release-in-place-of-a-venv",
        ),
        pytest.param(
            [{"spec": SPEC}],
            {"program": NEWER},
            [
                "write /run/nodeagent/install-pending",
                "write /opt/nodeagent/nodeagent",
                "have systemd read its units again",
                "start nodeagent.service, or restart it if it is running",
                "remove /run/nodeagent/install-pending",
            ],
            id="an-upgrade",
        ),
        pytest.param([{}], {}, [], id="no-spec-yet-and-nothing-to-start"),
        pytest.param(
            [{"spec": SPEC, "start": False}],
            {},
            ["start nodeagent.service, or restart it if it is running"],
            id="installed-but-never-started",
        ),
    ],
)
def test_a_second_install_does_only_what_is_left(
    before: list[dict[str, Any]], again: dict[str, Any], expected: list[str]
) -> None:
    node = Node()
    for step in before:
        run(node, **step)
    assert run(node, **again) == expected


@pytest.mark.parametrize("is_installed", [False, True], ids=["new-spec", "installed-spec"])
def test_consuls_unit_is_read_with_what_consul_needs(is_installed: bool) -> None:
    """A running Consul would lose the metadata service until its next start."""
    node = Node()
    with_auto_join = SPEC + "\njoin: ['provider=aws tag_key=a tag_value=b']\n"
    if is_installed:
        run(node, with_auto_join)
        node.files.remove(paths.CONSUL_DROP_IN)
        node.files.write(paths.UNITS / paths.CONSUL_UNIT, "an older one", 0o644)
    messages = run(node, None if is_installed else with_auto_join)
    written = messages.index(f"write {paths.CONSUL_DROP_IN}")
    assert written < messages.index("have systemd read its units again")
    assert run(node) == []


def test_the_previous_spec_is_never_lost() -> None:
    node = Node()
    for text in (SPEC, OTHER_SPEC, SPEC):
        run(node, text)
    assert kept(node) == {SPEC, OTHER_SPEC}


def kept(node: Node) -> set[str]:
    return {text for path, text in node.files.texts.items() if path.parent == paths.ORIGINALS}


def test_an_image_is_made_without_a_service_manager() -> None:
    node = Node(is_booted=False)
    messages = run(node)
    assert "enable nodeagent.service" in messages
    assert run(node) == []
    assert not node.files.exists(PENDING_MARKER)
    node.is_booted = True
    assert run(node, SPEC)[-2:] == [
        "start nodeagent.service, or restart it if it is running",
        "remove /run/nodeagent/install-pending",
    ]


@pytest.mark.parametrize("is_upgrade", [False, True], ids=["first-time", "upgrade"])
def test_killed_after_any_change_the_next_run_makes_up_for_it(is_upgrade: bool) -> None:
    def prepared() -> Node:
        node = Node()
        if is_upgrade:
            run(node, OTHER_SPEC, Secret("old"))
        return node

    arguments: dict[str, Any] = {"spec": SPEC, "secrets": SERVER, "program": RELEASE}
    whole = prepared()
    count = len(run(whole, **arguments))
    for kill_after in range(count):
        node = prepared()
        before = (node.starts, node.reloads)
        run(node, **arguments, kill_after=kill_after)
        run(node, **arguments)
        assert node.content == whole.content, kill_after
        assert node.starts > before[0], kill_after
        assert node.reloads > before[1], kill_after
        assert run(node, **arguments) == [], kill_after


def release(number: int) -> ProgramLocation:
    directory = f"{number}.0.0-{number}"
    source, target = (
        Path(f"/root/.shiv/{directory}"),
        install.LIBRARY / directory / "site-packages",
    )
    return ProgramLocation("/usr/bin/python3", source, target, True)


@pytest.mark.parametrize("kill_after", [None, *range(8)])
def test_of_the_old_releases_the_previous_one_stays(kill_after: int | None) -> None:
    node = Node()
    lock = ".nodeagent-0123456789ab.pyz_lock"  # shiv's, for a release that user-data has unpacked
    node.files.write(install.LIBRARY / lock, "", 0o644)
    for number in (1, 2, 3, 4):
        node.files.write(release(number).source / "nodeagent/cli.py", str(number), 0o644)
        run(node, SPEC, program=release(number), kill_after=kill_after)
        run(node, SPEC, program=release(number))
        assert run(node, SPEC, program=release(number)) == []
        releases = [f"{kept}.0.0-{kept}" for kept in (number - 1, number) if kept]
        assert node.files.names(install.LIBRARY) == (lock, *releases)


def test_a_newer_nodeagents_state_is_left_alone() -> None:
    node = Node()
    run(node, SPEC)
    node.files.write(paths.IDENTITY, '{"format": 2}', 0o600)
    before = copy.deepcopy(node.content)
    with pytest.raises(RefusedError) as raised:
        install.install(node.host, None, program=NEWER)
    assert str(raised.value) == (
        f"a newer nodeagent has written /var/lib/nodeagent (format 2, and {__version__} reads 1): "
        "install the release that was here, or a later one"
    )
    assert raised.value.exit_code == Exit.BLOCKED
    assert node.content == before


def test_where_there_are_secrets_a_spec_comes_after_them() -> None:
    """A run that was killed, and then a reboot: the agent starts with all it needs, or nothing."""
    for kill_after in range(len(run(Node(), SPEC, SERVER))):
        node = Node()
        run(node, SPEC, SERVER, kill_after=kill_after)
        assert node.files.exists(paths.SECRETS) or not node.files.exists(paths.SPEC)


# -- the spec and the secrets that `install` is given


@dataclass
class Installation:
    """A node, and a directory for the files that `install` is given."""

    node: Node
    top: Path

    def install(
        self, spec: str | None = None, secrets: Secret | str | None = None, mode: int = 0o600
    ) -> list[str]:
        """Write these texts to files, install from them, and return the changes' messages."""
        sources: list[Path | None] = []
        for name, text in (("node.yaml", spec), ("secrets.json", secrets)):
            path = self.top / name
            sources.append(path if text is not None else None)
            if text is not None:
                plain = text if isinstance(text, str) else text.reveal()
                path.write_text(plain)  # `spec.load` reads it itself
                self.node.files.write(path, plain, mode)
        return [str(change) for change in install.install(self.node.host, *sources, program=VENV)]

    @property
    def installed(self) -> str | None:
        """What is installed as secrets.json."""
        return self.node.files.read(paths.SECRETS)


@pytest.fixture
def installation(tmp_path: Path) -> Installation:
    return Installation(Node(), tmp_path)


@pytest.mark.parametrize(
    ("role", "secrets", "other"), [("server", SERVER, WORKER), ("worker", WORKER, SERVER)]
)
def test_secrets_are_of_the_role(
    role: str, secrets: Secret, other: Secret, installation: Installation
) -> None:
    spec = SECURED.replace("server\n", f"{role}\n")
    with pytest.raises(SpecError, match=r"secrets\.json: .*worker"):
        installation.install(spec, other)
    assert installation.installed is None
    installation.install(spec, secrets)
    assert installation.installed == secrets.reveal()
    assert installation.install(spec, secrets) == []
    assert installation.install(None, secrets) == [], "the installed spec says the role"
    with pytest.raises(SpecError, match=r"secrets\.json: .*worker"):
        installation.install(None, other)


@pytest.mark.parametrize(
    ("sources", "message"),
    [
        pytest.param({"spec": WRONG_SPEC}, "role: found 'boss'", id="wrong-spec"),
        pytest.param(
            {"spec": WRONG_SPEC, "secrets": SERVER}, "role: found 'boss'", id="wrong-spec-of-two"
        ),
        pytest.param(
            {"spec": SECURED, "secrets": "NO KEYS HERE"},
            r"secrets\.json:1: is not JSON",
            id="no-secrets-at-all",
        ),
        pytest.param(
            {"spec": SECURED, "secrets": SERVER.reveal().replace("cluster_key", "cluster-key")},
            r"secrets\.json: .*unknown key",
            id="wrong-secrets",
        ),
        pytest.param(
            {"spec": SECURED, "secrets": SERVER, "mode": 0o644},
            r"secrets\.json: others can read or change it; .* mode 600 \(chmod 600 /.*json\)",
            id="secrets-that-others-can-read",
        ),
    ],
)
def test_a_wrong_input_changes_nothing(
    sources: dict[str, Any], message: str, installation: Installation
) -> None:
    for is_installed in (False, True):
        if is_installed:
            installation.install(SECURED, NEXT_SERVER)
        fresh = copy.deepcopy(installation.node.content)
        starts = installation.node.starts
        with pytest.raises(SpecError, match=message) as raised:
            installation.install(**sources)
        for path in installation.top.iterdir():
            installation.node.files.remove(path)
            fresh[0].pop(path, None)
        assert (installation.node.content, installation.node.starts) == (fresh, starts)
        assert KEY not in str(raised.value)


def test_secrets_that_are_not_there_are_missed(installation: Installation) -> None:
    installation.install(SECURED)
    with pytest.raises(SpecError, match=r"/none: there is no such file \(nodeagent secrets new"):
        install.install(installation.node.host, None, Path("/none"), program=VENV)


def test_nothing_says_whose_secrets_they_are(installation: Installation) -> None:
    with pytest.raises(UsageError, match="--secrets needs --spec as well: there is no /etc/node"):
        installation.install(None, SERVER)
    with pytest.raises(UsageError, match="`security: off`, so --secrets has no effect"):
        installation.install(SPEC, SERVER)
    assert installation.installed is None


def test_a_secured_spec_goes_without_secrets_that_come_later(installation: Installation) -> None:
    assert "start nodeagent.service, or restart it if it is running" in installation.install(
        SECURED
    )
    assert "start nodeagent.service, or restart it if it is running" in installation.install(
        None, SERVER
    )
    assert installation.install(SECURED) == []
    assert installation.installed == SERVER.reveal()


def test_a_spec_may_come_by_a_pipe(installation: Installation) -> None:
    """It can be read once: the second time nothing is left in it."""
    pipe = installation.top / "pipe"
    os.mkfifo(pipe)
    with ThreadPoolExecutor() as pool:
        pool.submit(pipe.write_text, SPEC)
        install.install(installation.node.host, pipe, program=VENV)
    assert installation.node.files.read(paths.SPEC) == SPEC


def test_a_damaged_installed_spec_is_named(installation: Installation) -> None:
    installation.node.files.write(paths.SPEC, WRONG_SPEC, 0o600)
    with pytest.raises(SpecError, match=r"^/etc/nodeagent/node\.yaml:2: role"):
        installation.install(None, SERVER)


@pytest.mark.parametrize(
    ("role", "old", "new", "is_kept"),
    [
        pytest.param("server", "old", SERVER, False, id="damaged"),
        pytest.param("server", SERVER, NEXT_SERVER, False, id="older"),
        pytest.param("server", NEXT_SERVER, SERVER, True, id="newer"),
        pytest.param("server", NEXT_OTHER, SERVER, False, id="another-clusters-newer"),
        pytest.param("server", NEXT_WORKER, SERVER, False, id="of-a-worker-it-was"),
        pytest.param("worker", WORKER, NEXT_WORKER, False, id="a-workers-older"),
        pytest.param("worker", NEXT_WORKER, WORKER, True, id="a-workers-newer"),
    ],
)
def test_installing_again_does_not_undo_a_rotation(
    role: str,
    old: Secret | str,
    new: Secret,
    is_kept: bool,
    installation: Installation,
    caplog: pytest.LogCaptureFixture,
) -> None:
    text = old if isinstance(old, str) else old.reveal()
    installation.node.files.write(paths.SECRETS, text, 0o600)
    installation.install(SECURED.replace("server\n", f"{role}\n"), new)
    assert installation.installed == (text if is_kept else new.reveal())
    assert kept(installation.node) == (set() if is_kept else {text})
    messages = [record.getMessage() for record in caplog.records]
    assert [line for line in messages if line.startswith("keep")] == [
        "keep /etc/nodeagent/secrets.json: its keys have been rotated since "
        f"{installation.top}/secrets.json was created (serial 2, there 0)"
    ] * is_kept
    assert KEY not in caplog.text


def test_a_node_that_has_left_as_a_server_brings_no_keys_to_a_worker(
    installation: Installation,
) -> None:
    installation.install(SECURED, SERVER)
    as_worker = SECURED.replace("server\n", "worker\n")
    before = copy.deepcopy(installation.node.content)
    with pytest.raises(RefusedError, match="nodeagent reset --drop-secrets"):
        installation.install(as_worker, WORKER)
    for path in installation.top.iterdir():
        installation.node.files.remove(path)
    assert installation.node.content[1:] == before[1:]
    installation.node.files.write(paths.IDENTITY, '{"role": "server"}', 0o600)
    installation.install(as_worker, WORKER)
    assert SERVER.reveal() in kept(installation.node), "the agent sees to it, who knows the cluster"


def test_a_release_is_compiled_before_it_is_copied() -> None:
    """The agent cannot write to /opt, and would compile all it imports at every start."""
    compiled = []

    class Compiling(Disk):
        def compile(self, directory: Path) -> None:
            assert not self.exists(RELEASE.target)
            compiled.append(directory)

    node = Node(files=Compiling())
    install.install(node.host, None, program=RELEASE)
    assert compiled == [RELEASE.source]
    assert node.files.read(RELEASE.target / "nodeagent/cli.py") == str(RELEASE.source)
    install.install(node.host, None, program=VENV)
    assert compiled == [RELEASE.source], "a venv or a checkout is its owner's"


class Compiled(Disk):
    """Records what is compiled."""

    directories_compiled: tuple[Path, ...] = ()

    def compile(self, directory: Path) -> None:
        self.directories_compiled += (directory,)


def install_release(node: Node, tmp_path: Path, *, start: bool = True) -> tuple[Path, ...]:
    """Return what this has compiled before it has ended."""
    node.files.directories_compiled = ()
    (tmp_path / "node.yaml").write_text(SPEC)
    install.install(node.host, tmp_path / "node.yaml", start=start, program=RELEASE)
    return node.files.directories_compiled


def test_a_new_machine_starts_its_agent_before_all_is_compiled(tmp_path: Path) -> None:
    node = Node(files=Compiled())
    compiled = install_release(node, tmp_path)
    assert RELEASE.source / "nodeagent/agent" in compiled
    assert RELEASE.source / "docker" in compiled
    assert RELEASE.source not in compiled
    assert install_release(node, tmp_path) == (RELEASE.source,), "an upgrade is in no hurry"


@pytest.mark.parametrize(("is_booted", "start"), [(False, True), (True, False)])
def test_an_image_has_all_compiled(tmp_path: Path, is_booted: bool, start: bool) -> None:
    node = Node(is_booted, Compiled())
    assert install_release(node, tmp_path, start=start) == (RELEASE.source,)


# -- the parts that touch real files


@pytest.mark.parametrize("self_contained", [True, False], ids=["own-packages", "of-a-venv"])
def test_the_launcher_runs_the_program_it_names(self_contained: bool, tmp_path: Path) -> None:
    (tmp_path / "nodeagent").mkdir()
    (tmp_path / "nodeagent/__init__.py").touch()
    (tmp_path / "nodeagent/cli.py").write_text("def main() -> int:\n    return 42\n")
    program = ProgramLocation(sys.executable, tmp_path, tmp_path, self_contained)
    launcher = tmp_path / "launcher"
    launcher.write_text(program.launcher)
    launcher.chmod(0o755)
    environment = {"PYTHONPATH": str(Path(__file__).parents[3])}
    done = subprocess.run([launcher], env=environment, timeout=30)
    assert done.returncode == 42


def test_a_checkout_or_a_venv_is_referred_to_where_it_is() -> None:
    program = install.running_program()
    assert program == ProgramLocation(
        sys.executable, Path(install.__file__).parents[2], Path(install.__file__).parents[2], False
    )


@pytest.mark.parametrize(
    ("python", "source", "self_contained", "needs"),
    [
        pytest.param(
            "/root/v/bin/python",
            "/root/v/lib/python3.11/site-packages",
            False,
            "/root/v",
            id="venv",
        ),
        pytest.param(
            "/root/v/bin/python", "/root/src", False, "/root/v and /root/src", id="a-checkout"
        ),
        pytest.param(
            "/root/.pyenv/versions/3.12.1/bin/python3",
            "/root/.shiv/x/site-packages",
            True,
            "/root/.pyenv/versions/3.12.1",
            id="a-python-of-somebodys",
        ),
        pytest.param("/usr/bin/python3", "/root/.shiv/x/site-packages", True, "", id="a-release"),
        pytest.param("/bin/python3", "/usr/lib/python3/dist-packages", False, "", id="a-package"),
        pytest.param(
            "/opt/nodeagent/venv/bin/python",
            "/opt/nodeagent/venv/lib/python3.11/site-packages",
            False,
            "",
            id="user-datas-own-venv",
        ),
    ],
)
def test_what_the_installed_program_needs_elsewhere_is_said(
    python: str, source: str, self_contained: bool, needs: str, caplog: pytest.LogCaptureFixture
) -> None:
    """Who removes a virtual environment later would remove the agent with it."""
    target = RELEASE.target if self_contained else Path(source)
    program = ProgramLocation(python, Path(source), target, self_contained)
    node = Node()
    node.files.write(program.source / "nodeagent/cli.py", "", 0o644)
    for _ in range(2):  # also where nothing is left to do
        caplog.clear()
        install.install(node.host, None, program=program)
        records = [record for record in caplog.records if record.levelname == "WARNING"]
        expected = f"the installed nodeagent runs from {needs}, which has to stay where it is; "
        assert [record.getMessage().startswith(expected) for record in records] == (
            [True] if needs else []
        )


def test_neither_spec_nor_secrets_show_in_any_message() -> None:
    for change in install.plan(Node().host, SECURED, SERVER, start=True, program=VENV):
        assert "demo" not in f"{change} {change!r}"
        assert KEY not in f"{change} {change!r}"
