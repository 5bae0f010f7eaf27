"""`deploy` without files, and what a release records. The command runs on a simulated Swarm."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest

from nodeagent.cli import main
from nodeagent.commands.messages import say, say_on_stderr
from nodeagent.core.errors import Exit
from nodeagent.laptop.deploy import on_node
from nodeagent.laptop.deploy.releases.origin import ORIGIN_LABEL
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.laptop.ssh.cluster import RemoteCluster
from nodeagent.machine import git as git_adapter
from nodeagent.machine.linux.files import LocalFiles
from nodeagent.spec import document
from tests.unit.laptop.deploy.simulated_swarm import SimulatedSwarm

COMPOSE = """\
services:
  web: {image: "web:${TAG:-dev}"}
  db: {image: "db:1"}
  debug: {image: "debug:1", profiles: [tools]}
"""
PROD = 'services: {web: {image: "web:prod"}}\n'


class Site(SimulatedSwarm):
    """Its commands are typed in the working directory."""

    def __init__(self, capfd) -> None:
        super().__init__()
        self.capfd, self.output, self.stdout, self.extra_requests = capfd, "", "", 0

    def run(self, words: str = "", command: str = "deploy") -> int:
        self.changes = []
        code = main([command, *shlex.split(words)])
        self.stdout, error = self.capfd.readouterr()
        self.output = self.stdout + error
        return code

    def ok(self, words: str = "", command: str = "deploy") -> str:
        assert self.run(words, command) == Exit.OK, self.output
        return self.output

    def refused(self, words: str = "") -> list[str]:
        """Return the arguments of each command that it prints."""
        assert self.run(words) == Exit.BLOCKED, self.output
        assert self.changes == []
        return re.findall(r"(?m)^ +nodeagent deploy \S*demo ?(.*)$", self.output)

    def ask_engine(self, path):
        self.extra_requests += path.startswith("/configs")
        return list((self.releases.entries if "/configs" in path else self.services).values())

    @property
    def images(self) -> dict[str, str]:
        return {each.name: each.template.image for each in self.listing.services}

    @property
    def last_labels(self):
        return list(self.releases.entries.values())[-1]["Spec"]["Labels"]

    def forge(self, **inputs) -> None:
        origin = json.loads(self.last_labels[ORIGIN_LABEL])
        origin["inputs"] |= inputs
        self.last_labels[ORIGIN_LABEL] = json.dumps(origin)


@pytest.fixture
def site(tmp_path, monkeypatch, capfd):
    site, patch = Site(capfd), monkeypatch.setattr
    for name in [each for each in os.environ if each.startswith(("COMPOSE_", "GIT", "SUDO_"))]:
        monkeypatch.delenv(name)
    write({tmp_path / "demo/cluster.yaml": "", tmp_path / "shop/compose.yaml": COMPOSE})
    for name, value in {"HOME": tmp_path, "NODEAGENT_CLUSTER": tmp_path / "demo"}.items():
        monkeypatch.setenv(name, str(value))
    monkeypatch.setenv("USER", "olga")
    monkeypatch.chdir(tmp_path / "shop")
    directory = ClusterDirectory(tmp_path / "demo", LocalFiles())
    cluster = RemoteCluster(directory, (), None, site.clock, say, say_on_stderr)
    for command in ("deploy", "rollback"):
        patch(f"nodeagent.commands.{command}.open_cluster", lambda *_, **__: cluster)
        patch(f"nodeagent.commands.{command}.logins_for", lambda *_: {})
    patch("nodeagent.commands.cluster_argument.is_node", lambda: False)
    patch("nodeagent.laptop.services.ask_manager", lambda *_: (None, *site.read_swarm()))
    patch("nodeagent.laptop.deploy.target.DeployTarget", lambda *_: site)
    patch("nodeagent.laptop.deploy.target.read_stack_labels", lambda _: on_node.stack_labels())
    patch(on_node, "ask_engine", site.ask_engine)
    site.digests = {f"web:{tag}": f"sha256:{tag}" for tag in ("dev", "prod", "1", "2", "3")}
    site.digests |= {"db:1": "sha256:db", "debug:1": "sha256:debug"}
    return site


def write(files) -> None:
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def clone(name: str) -> None:
    shutil.copytree(".", f"../{name}")
    os.chdir(f"../{name}")


def tag(site, service="shop_web") -> str:
    return site.images[service].partition("@")[0].partition(":")[2]


# -- The arguments


@pytest.mark.parametrize(
    "words",
    [
        "../demo compose.yaml prod",
        "compose.yaml prod",
        "-f compose.yaml --file prod",
        "-f compose.yaml ../demo -f prod",
        "compose.yaml --prune prod",
    ],
)
def test_named_files_need_no_other_request(site, words):
    write({"prod": PROD, "compose.override.yaml": "broken: ["})
    assert "Using" not in site.ok(words)
    assert (tag(site), site.extra_requests) == ("prod", 0)


@pytest.mark.parametrize("words", ["", "../demo"])
def test_the_first_deployment_finds_the_file_with_one_request(site, words):
    assert site.ok(words).startswith("Using compose.yaml.\n")
    assert (set(site.images), site.extra_requests) == ({"shop_web", "shop_db"}, 1)


def test_absolute_paths_need_no_working_directory(site, tmp_path):
    os.mkdir("gone")
    os.chdir("gone")
    os.rmdir("../gone")
    site.ok(str(tmp_path / "shop/compose.yaml"))


def test_mistakes_in_the_arguments(site):
    assert site.run("compose.yaml -f compose.yaml") == Exit.USAGE
    assert site.run("compose.yml") == Exit.BAD_SPEC
    assert "compose.yml: cannot be read" in site.output
    Path("compose.yaml").unlink()
    assert site.run() == Exit.USAGE
    assert site.output.endswith("demo FILE\n")


@pytest.mark.parametrize(("choice", "expected"), [(0, "dev"), (1, "prod")])
def test_an_override_file_is_chosen_once(site, choice, expected):
    write({"compose.override.yaml": PROD})
    assert site.refused("--plan")[0] == "compose.yaml --plan"
    commands = site.refused()
    assert commands == ["compose.yaml", "compose.yaml compose.override.yaml"]
    site.ok(commands[choice])
    site.ok()
    assert (tag(site), site.changes) == (expected, [])


# -- What is repeated


@pytest.mark.parametrize(
    ("first", "repeated"),
    [
        ("compose.yaml prod.yaml", "compose.yaml prod.yaml"),
        ("compose.yaml --profile tools --env-file e", "compose.yaml --profile tools --env-file e"),
        ("docker-compose.prod.yml", "docker-compose.prod.yml"),
        ("deploy/compose.yaml --name live", "deploy/compose.yaml"),
        ("compose.yaml prod.yaml --name live", "compose.yaml prod.yaml"),
        ("./-a.yaml", "./-a.yaml"),
    ],
)
@pytest.mark.parametrize("has_default", [True, False])
def test_the_last_release_is_repeated(site, first, repeated, has_default):
    write({"prod.yaml": PROD, "e": "TAG=1", ".env": "TAG=2"})
    write({"docker-compose.prod.yml": "name: store\n" + PROD, "deploy/compose.yaml": PROD})
    write({"-a.yaml": PROD})
    if not (has_default or first.startswith("compose.yaml")):
        Path("compose.yaml").unlink()
    site.ok(first)
    before = site.images
    line = site.ok().splitlines()[0]
    assert re.fullmatch(rf"Using the files of release 1 of stack \w+: {repeated}", line)
    assert (site.images, site.changes) == (before, [])


def test_from_a_subdirectory_and_with_an_option_of_its_own(site):
    write({"prod.yaml": "services: {}", "a": "TAG=1", "src/b": "TAG=2"})
    site.ok("compose.yaml prod.yaml --env-file a")
    os.chdir("src")
    assert ": ../compose.yaml ../prod.yaml --env-file b\n" in site.ok("--env-file b")
    os.chdir("..")
    assert ": compose.yaml prod.yaml --env-file src/b\n" in site.ok()
    assert tag(site) == "2"


def test_advice_names_the_files_that_were_repeated(site):
    write({"prod.yaml": PROD})
    site.ok("compose.yaml prod.yaml")
    write({"prod.yaml": "services: {web: {image: 'web:prod', deploy: {mode: global}}}"})
    assert site.refused() == ["compose.yaml prod.yaml --name shop"]


def test_other_files_with_the_same_result_are_remembered_without_a_release(site):
    write({"prod.yaml": "services: {}"})
    site.ok()
    site.ok("compose.yaml prod.yaml --plan")
    assert "prod.yaml" not in site.ok()
    site.ok("compose.yaml prod.yaml")
    assert (len(site.releases.entries), site.changes) == (1, [])
    assert "release 1 of stack shop: compose.yaml prod.yaml\n" in site.ok()


def test_a_rollback_brings_back_the_files_of_its_release(site):
    write({"prod.yaml": PROD})
    site.ok("compose.yaml prod.yaml")
    site.ok("compose.yaml")
    site.ok("../demo shop --yes", "rollback")
    assert "release 3 of stack shop: compose.yaml prod.yaml\n" in site.ok()
    assert tag(site) == "prod"


@pytest.mark.parametrize("gone", ["base.yaml", "prod.yaml", ".env"])
def test_a_missing_file_is_not_left_out(site, gone):
    write({"base.yaml": COMPOSE, "prod.yaml": PROD, ".env": "TAG=1"})
    site.ok("base.yaml prod.yaml")
    Path(gone).unlink()
    assert site.refused() == ["base.yaml prod.yaml --name shop --env-file .env"]
    assert f"used {gone}, which is missing" in site.output


@pytest.mark.parametrize("has_release", [True, False])
def test_a_stack_of_an_earlier_version_needs_its_files_once(site, has_release):
    write({"prod.yaml": PROD})
    site.ok("compose.yaml prod.yaml")
    del site.last_labels[ORIGIN_LABEL]
    if not has_release:
        site.releases.entries.clear()
    assert site.refused() == ["compose.yaml --name shop"]
    site.ok("compose.yaml prod.yaml")
    site.ok()
    assert (tag(site), site.changes) == ("prod", [])


def test_the_files_before_a_release_of_an_earlier_version_are_only_suggested(site):
    write({"prod.yaml": PROD})
    site.ok("compose.yaml prod.yaml")
    site.ok("compose.yaml")
    del site.last_labels[ORIGIN_LABEL]
    assert site.refused() == ["compose.yaml prod.yaml --name shop"]


@pytest.mark.parametrize("words", ["--plan --json", "--print-fixes"])
def test_the_line_stays_out_of_output_that_is_saved(site, words):
    site.ok()
    assert "Using the files" in site.ok(words)
    assert "Using the files" not in site.stdout


# -- Compose's variables

VARIABLES = [
    ("COMPOSE_FILE", "compose.yaml:prod.yaml", {"shop_web": "prod"}),
    ("COMPOSE_PROFILES", "tools", {"shop_debug": "1"}),
    ("COMPOSE_ENV_FILES", "a,b", {"shop_web": "2"}),
]


@pytest.mark.parametrize(("name", "value", "tags"), VARIABLES)
@pytest.mark.parametrize("is_first", [True, False])
def test_a_variable_of_the_shell(site, monkeypatch, name, value, tags, is_first):
    write({"prod.yaml": PROD, "a": "TAG=1", "b": "TAG=2"})
    if not is_first:
        site.ok()
    monkeypatch.setenv(name, value)
    if is_first:
        site.ok()
    else:
        as_before, as_asked = site.refused()
        site.ok(as_before)
        assert site.changes == []
        site.ok(as_asked)
    site.ok()
    monkeypatch.delenv(name)
    site.ok()
    assert ({each: tag(site, each) for each in tags}, site.changes) == (tags, [])


@pytest.mark.parametrize(("name", "value", "_tags"), VARIABLES[:2])
def test_an_env_file_does_not_change_what_is_repeated(site, name, value, _tags):
    write({"prod.yaml": PROD})
    site.ok()
    write({".env": f"{name}={value}"})
    assert f"and not {name} from the env file" in site.ok()
    assert site.changes == []


# -- Which stack


@pytest.mark.parametrize("staging", ["--name staging", "staging.yaml", "--env-file staging.env"])
def test_a_project_with_two_stacks_asks(site, staging):
    write({"staging.yaml": "name: staging", "staging.env": "COMPOSE_PROJECT_NAME=staging"})
    site.ok(f"compose.yaml {staging}")
    site.ok("compose.yaml --name shop")
    commands = site.refused()
    assert commands == ["--name shop", "--name staging"]
    assert "Stack staging is up." in site.ok(commands[1])
    assert site.changes == []


def test_a_colleague_is_asked_too(site):
    write({"compose.yaml": "name: shop\n" + COMPOSE})
    site.ok()
    site.ok("--name staging")
    clone("anna")
    assert site.refused() == ["--name shop", "--name staging"]


def test_a_clone_of_a_project_with_a_name_is_recognised(site):
    write({"prod.yaml": "name: store\n" + PROD})
    site.ok("compose.yaml prod.yaml")
    clone("shop-anna")
    assert "Stack store is up." in site.ok()


@pytest.mark.parametrize("files", ["", "compose.yaml prod.yaml "])
@pytest.mark.parametrize("choice", [0, 1])
def test_a_clone_does_not_become_a_second_production(site, files, choice):
    write({"prod.yaml": PROD})
    site.ok("compose.yaml prod.yaml")
    clone("shop-anna")
    commands = site.refused(files)
    assert commands == [f"{files}--name shop", f"{files}--name shop-anna"]
    site.ok(commands[choice])
    assert (tag(site), len(site.images)) == ("prod", [2, 4][choice])
    assert f"Stack {['shop', 'shop-anna'][choice]} is up." in site.ok()
    os.chdir("../shop")
    assert "Stack shop is up." in site.ok()


@pytest.mark.parametrize(
    ("running", "new", "is_refused"),
    [
        ("a b", "b a", True),
        ("a", "a", True),
        ("a b c", "a b c d", True),
        ("a b c d", "a b c", True),
        ("a b", "a b c", False),
        ("a b", "a c", False),
    ],
)
def test_which_services_are_the_same(site, running, new, is_refused):
    for directory, keys in (("shop", running), ("blog", new)):
        services = {key: {"image": "db:1"} for key in keys.split()}
        write({f"../{directory}/compose.yaml": json.dumps({"services": services})})
    site.ok()
    assert site.run("../blog/compose.yaml") == (Exit.BLOCKED if is_refused else Exit.OK)


@pytest.mark.parametrize("files", ["", "compose.yaml"])
def test_another_project_with_a_name_and_the_same_services_is_new(site, files):
    site.ok()
    clone("other")
    write({"compose.yaml": "name: blog\n" + COMPOSE})
    assert "Stack blog is up." in site.ok(files)
    assert "Stack blog is up." in site.ok()


def test_a_name_is_not_lent_to_another_directory_that_is_called_the_same(site):
    site.ok("--name first")
    write({"../b/shop/compose.yaml": PROD})
    os.chdir("../b/shop")
    assert site.refused() == ["--name first", "--name shop"]


def test_a_new_name_in_the_file_is_not_ignored(site):
    site.ok()
    write({"compose.yaml": "name: store\n" + COMPOSE})
    assert site.refused() == ["--name shop", "--name store"]


def test_another_application_in_the_directory_is_not_taken_for_this_one(site):
    write({"monitor.yaml": "name: monitor\nservices: {probe: {image: 'db:1'}}"})
    site.ok("monitor.yaml")
    assert site.refused() == ["--name monitor", "--name shop"]


def test_each_application_of_a_repository_has_its_own_stack(site):
    write({".git/HEAD": "", "blog/compose.yaml": PROD})
    site.ok()
    os.chdir("blog")
    assert "Stack blog is up." in site.ok()
    assert "stack blog: compose.yaml\n" in site.ok()


# -- What the cluster answers


@pytest.mark.parametrize("key", ["files", "env_files"])
@pytest.mark.parametrize("path", ["../private/x", "HOME/private/x", "link/x", "a/../../private/x"])
def test_no_file_outside_the_project_is_read(site, tmp_path, monkeypatch, key, path):
    write({"../private/x": "TAG=1" if key == "env_files" else PROD, "../.git/HEAD": ""})
    Path("link").symlink_to("../private")
    site.ok()
    site.forge(**{key: ["compose.yaml"] * (key == "files") + [path.replace("HOME", str(tmp_path))]})
    with monkeypatch.context() as patch:
        opened = spy_on_reading(patch)
        [command] = site.refused()
    assert opened == {"compose.yaml"}
    assert "outside this project" in site.output
    site.ok(command)
    assert tag(site) != "dev"


def spy_on_reading(patch) -> set[str]:
    opened, read_bytes = set(), document.read_bytes
    patch.setattr(
        document, "read_bytes", lambda path, *it: opened.add(path.name) or read_bytes(path, *it)
    )
    return opened


def test_the_home_directory_does_not_contain_its_projects(site):
    write({"../hello.yaml": "name: hello\n" + PROD})
    os.chdir("..")
    site.ok("hello.yaml")
    site.ok()
    site.forge(files=["hello.yaml", "shop/compose.yaml"])
    site.refused()
    assert "outside this project" in site.output


def test_the_env_file_may_be_a_link(site):
    write({"../private/x": "TAG=1"})
    Path(".env").symlink_to("../private/x")
    site.ok()
    site.ok()
    assert tag(site) == "1"


@pytest.mark.parametrize(
    "inputs",
    [{"files": []}, {"files": ["a\0"]}, {"files": 1}, {"profiles": ["\x1b[2J"]}, {"files": [""]}],
)
def test_a_damaged_record_is_refused(site, inputs):
    site.ok()
    site.forge(**inputs)
    assert site.refused()
    assert "\x1b" not in site.output


# -- Commits


def git(*words: str) -> str:
    identity = ("-c", "user.name=A", "-c", "user.email=a@example.com")
    done = subprocess.run(["git", *identity, *words], check=True, capture_output=True, text=True)
    return done.stdout.strip()


def commit(number: int) -> str:
    write({"compose.yaml": "name: shop\n" + COMPOSE.replace("dev", str(number))})
    git("init", "--quiet")
    git("add", "compose.yaml")
    git("commit", "--quiet", "--allow-empty", "--message", "m")
    return git("rev-parse", "HEAD")[:8]


def test_the_list_has_the_commit_and_who_deployed_it(site, monkeypatch):
    first, host = commit(1), os.uname().nodename
    write({"untracked": ""})
    site.ok()
    write({"compose.yaml": COMPOSE})
    site.ok()
    monkeypatch.setenv("GITHUB_ACTOR", "anna")
    site.ok("../demo shop --yes", "rollback")
    assert re.findall(r"  commit .*", site.ok("../demo shop --list", "rollback")) == [
        f"  commit {first}, by anna on {host}",
        f"  commit {first} with changes, by olga on {host}",
        f"  commit {first}, by olga on {host}",
    ]


def test_another_commit_and_another_user_are_not_a_change(site, monkeypatch):
    commit(1)
    site.ok()
    before = json.dumps(site.releases.entries)
    commit(1)
    clone("anna")
    monkeypatch.setenv("USER", "anna")
    site.has_lock = False
    site.ok()
    assert (json.dumps(site.releases.entries), site.changes) == (before, [])


def test_the_plan_says_when_it_replaces_a_newer_commit(site):
    first = commit(1)
    site.ok()
    shutil.copytree(".", "../behind")
    second = commit(2)
    assert "this replaces" not in site.ok()
    git("checkout", "--quiet", first)
    warning = f"Warning: this replaces release 2 (commit {second}, by olga"
    assert warning in site.ok("--plan")
    assert f"newer than yours, {first}" in site.output
    os.chdir("../behind")
    site.ok("--plan --json")
    [note] = [each for each in json.loads(site.stdout)["notes"] if each.startswith(warning)]
    assert "not known here" in note
    assert "this replaces" not in site.ok("../demo shop --yes", "rollback")


def test_a_forged_commit_does_not_reach_git(site):
    commit(1)
    site.ok()
    site.last_labels[ORIGIN_LABEL] = json.dumps({"commit": "--help", "deployer": "\x1b[2J"})
    commit(2)
    assert "this replaces" not in site.ok("compose.yaml")
    assert "\x1b" not in site.ok("../demo shop --list", "rollback")


@pytest.mark.parametrize("state", ["absent", "slow"])
def test_git_is_not_needed(site, monkeypatch, tmp_path, state):
    first, real = commit(1), git_adapter.run_to_end

    def slow_status(name, command, _timeout_s):
        return real(name, ["sleep", "60"], 0) if "status" in command else real(name, command, 60)

    if state == "absent":
        monkeypatch.setenv("PATH", str(tmp_path))
    else:
        monkeypatch.setattr(git_adapter, "run_to_end", slow_status)
    site.ok()
    expected = "  by olga" if state == "absent" else f"  commit {first}, perhaps with changes, by"
    assert expected in site.ok("../demo shop --list", "rollback")
