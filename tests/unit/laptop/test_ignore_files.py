"""Keys, passwords and data stay out of git and images. Git and Docker's SDK are the judges."""

from __future__ import annotations

import argparse
import ast
import os
import shutil
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest
from docker.utils.build import exclude_paths

from nodeagent.cli import main
from nodeagent.commands import backup, restore
from nodeagent.commands.deploy import _ignore_secret_files
from nodeagent.core.errors import Exit
from nodeagent.laptop.deploy.read.files import read_project
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.laptop.ignore_files import keep_out
from nodeagent.machine.linux.files import LocalFiles
from nodeagent.machine.volumes import download_stream
from tests.lab.rig.pages import DOCS
from tests.unit.branches import Killed
from tests.unit.expect import Said
from tests.unit.machine.volumes.test_download_stream import TOP, member, stream_of

STACK = """\
services:
  web: {image: web, env_file: [plain.env, "conf/my [db].env"]}
secrets:
  word: {environment: WORD}
  tls: {file: "#tls.pem"}
"""
CLUSTER = "cluster: demo\nservers: 1\naddress: 10.0.0.0/24\njoin: [10.0.0.1]\n"


@pytest.fixture(autouse=True)
def repository(tmp_path, monkeypatch):
    (tmp_path / "shop").mkdir()
    monkeypatch.chdir(tmp_path / "shop")
    monkeypatch.setenv("HOME", str(tmp_path))
    git("init", "--quiet")
    return tmp_path / "shop"


def git(*words):
    return os.fsdecode(subprocess.check_output(["git", *words]))


def write(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_bytes(text.encode())


def added_by_git():
    listed = git("ls-files", "-z", "--cached", "--others", "--exclude-standard")
    return {name for name in listed.split("\0") if name and not name.endswith("ignore")}


def is_ignored_by_git(name):
    return subprocess.run(["git", "check-ignore", "--quiet", f"./{name}"]).returncode == 0


def in_image(context=".", file=".dockerignore"):
    """The lines are read as `docker.APIClient.build` reads them."""
    lines = [line.strip() for line in Path(context, file).read_text("utf-8").splitlines()]
    names = exclude_paths(context, [line for line in lines if line and line[0] != "#"])
    own = [name for name in names if not name.startswith(".git/") and not name.endswith("ignore")]
    return {name for name in own if Path(context, name).is_file()}


def exposed():
    return added_by_git() | in_image()


def deploy(stack):
    said = Said()
    _ignore_secret_files(read_project([Path(stack)], {}), LocalFiles(), said.append)
    return said


def ignore(*names):
    said = Said()
    keep_out(LocalFiles(), "it", list(map(Path, names)), said.append)
    return said


def ignore_keys(directory):
    said = Said()
    ClusterDirectory(Path(directory), LocalFiles()).ignore_keys(said.append)
    return said


# -- The formats


@pytest.mark.parametrize(
    "name",
    ["a b", " a", "a ", "#a", "!a", "a[1]", "a[", "a*", "a?", "a\\b", "a\nb", "é$(+)^?", ":a"],
)
@pytest.mark.parametrize("form", ["{}", "{}/file", "in/{}"])
def test_a_name_with_special_characters_is_ignored_once(name, form):
    path = form.format(name)
    assert ignore(path)
    write({path: "hush", "other": "", "in/other": "", "apple": ""})
    assert is_ignored_by_git(path)
    assert added_by_git() == in_image() == {"other", "in/other", "apple"}
    assert ignore(path) == []


@pytest.mark.parametrize(
    "text",
    [
        "mine",
        "mine\r\nmore\r\n",
        "\ufeffkeys.json\nmine",
        "mine\n# keys.json\n",
        "mine\n keys.json\n",
        "mine\nkeys.json/\n",
        "mine\nkeys.json\n!*.json\n",
        "mine\nkeys.json\r\n!**/keys.*\r\n",
        "*\n!*.json\n",
    ],
)
def test_the_users_lines_stay_and_cannot_undo_ours_by_accident(text):
    write({".gitignore": text, ".dockerignore": text, "keys.json": "hush", "mine": ""})
    ignore("keys.json")
    assert exposed() == set()
    for name in (".gitignore", ".dockerignore"):
        assert Path(name).read_bytes().startswith(text.encode())
    assert ignore("keys.json") == []


def test_an_exception_in_a_nearer_gitignore_does_not_expose_a_file():
    write({"conf/.gitignore": "!*.json\n", "conf/keys.json": "hush"})
    ignore("conf/keys.json")
    assert exposed() == set()


def test_a_file_that_the_user_has_excepted_by_name_stays():
    write({"stack.yaml": "services: {}", ".env": "API_KEY=public", ".gitignore": "!/.env\n"})
    git("add", ".env")
    assert deploy("stack.yaml") == ["Added the files with the stack's secrets to .dockerignore."]
    assert not is_ignored_by_git(".env")


@pytest.mark.parametrize("directory", [".", "conf", ".."])
def test_the_printed_command_stops_git_from_tracking_a_file(repository, monkeypatch, directory):
    write({"conf/k[1]": "hush", "conf/k1": ""})
    git("add", ".")
    write({"conf/k[1]": "newer"})
    monkeypatch.chdir(directory)
    *_, warning = ignore(repository / "conf/k[1]")
    assert "git already tracks" in warning
    assert ignore(repository / "conf/k[1]") == []  # a command says it once
    subprocess.run(["sh", "-c", warning.partition("To stop tracking: ")[2]], check=True)
    monkeypatch.chdir(repository)
    assert added_by_git() == {"conf/k1"}
    assert Path("conf/k[1]").read_text() == "newer"


# -- Which ignore files


def test_the_cluster_directory_is_in_no_build_context_around_it():
    write({"ops/Dockerfile": "", "web.Dockerfile.dockerignore": "", "ops/all/demo/serial": ""})
    write({"docker/Dockerfile.dockerignore": "", "ops/all/demo/secrets.json": ""})
    assert len(ignore_keys("ops/all/demo")) == 1
    for file in (".dockerignore", "web.Dockerfile.dockerignore", "docker/Dockerfile.dockerignore"):
        assert in_image(".", file) == {"ops/Dockerfile"}
    assert (in_image("ops"), in_image("ops/all")) == ({"Dockerfile"}, set())
    assert added_by_git() == {"ops/Dockerfile", "ops/all/demo/serial"}
    assert ignore_keys("ops/all/demo") == []
    assert os.listdir("..") == ["shop"]


def test_a_cluster_directory_that_is_also_the_application_loses_only_its_keys():
    write({"app/Dockerfile": "", "app/secrets.json": "", "app/restic.env": ""})
    write({"app/.secrets.json.nodeagent-new": ""})
    ignore_keys("app")
    assert (exposed(), in_image("app")) == ({"app/Dockerfile"}, {"Dockerfile"})


def test_a_cluster_directory_that_becomes_a_repository_is_not_changed_again():
    ignore_keys("demo")
    git("init", "--quiet", "demo")
    assert ignore_keys("demo") == []


def test_env_is_ignored_beside_a_cluster_directory_even_in_the_home_directory(monkeypatch):
    shutil.rmtree(".git")
    monkeypatch.chdir("..")
    ignore_keys("demo")
    write({".env": "PW=hush"})
    git("init", "--quiet")
    assert exposed() == set()


def test_a_file_is_ignored_where_a_link_leads():
    Path("real").mkdir()
    Path("../link").symlink_to("shop/real")
    ignore("../link/keys")
    write({"real/keys": "hush"})
    assert exposed() == set()


def test_a_project_is_protected_before_it_is_a_repository():
    shutil.rmtree(".git")
    ignore("keys")
    write({"keys": "hush"})
    git("init", "--quiet")
    assert exposed() == set()


@pytest.mark.parametrize("directory", [".", ".."])
def test_no_ignore_file_is_created_outside_a_project(tmp_path, monkeypatch, directory):
    monkeypatch.chdir(directory)
    assert ignore(tmp_path / "keys", tmp_path / "backups/file") == []
    assert list(tmp_path.rglob("*ignore")) == []


# -- The commands


def test_deploy_ignores_the_files_with_secrets_once_and_no_others():
    write({"stack.yaml": STACK, ".env": "WORD=hush", "#tls.pem": "key", "plain.env": "TAG=1"})
    write({"conf/my [db].env": "URL=postgres://app:hush-hush@db/app", ".gitignore": "a\r\nb"})
    assert deploy("stack.yaml") == [
        "Added the files with the stack's secrets to .gitignore and .dockerignore."
    ]
    assert added_by_git() == in_image() == {"stack.yaml", "plain.env"}
    assert Path(".gitignore").read_bytes().startswith(b"a\r\nb\r\n# Added by nodeagent")
    assert deploy("stack.yaml") == []


def test_deploy_ignores_an_env_file_whose_value_is_the_password_of_a_url():
    write({"stack.yaml": "services: {a: {image: a, command: 'a pg://a:${X}@b'}}", ".env": "X=hush"})
    deploy("stack.yaml")
    assert exposed() == {"stack.yaml"}


def test_a_new_cluster_protects_the_projects_secrets_before_the_first_build():
    public = {"compose.yaml": STACK, "plain.env": "TAG=1", ".env.example": "PASSWORD=change"}
    write(public | {".env.prod": "PW=hush", "#tls.pem": "key", "conf/my [db].env": "TOKEN=hush"})
    assert ignore_keys("demo") == [
        "Added the cluster's keys, .env, .env.prod, #tls.pem and conf/my [db].env to "
        "demo/.gitignore, .dockerignore and .gitignore."
    ]
    write({".env": "WORD=written later"})
    assert added_by_git() == in_image() == set(public)


@pytest.mark.parametrize("words", ["user-data cluster.yaml", "secrets new conf/keys"])
def test_a_command_that_is_killed_at_any_file_has_exposed_no_key(monkeypatch, words):
    write({"cluster.yaml": CLUSTER})
    replace, written = Path.replace, []

    def check_and_replace(temporary, target):
        if not target.name.endswith("ignore"):
            assert exposed() == {"cluster.yaml"}
            written.append(target)
        return replace(temporary, target)

    monkeypatch.setattr(Path, "replace", check_and_replace)
    assert main(words.split()) == Exit.OK
    assert written
    write({".env": ""})
    assert exposed() == {"cluster.yaml"}


def test_a_file_of_the_users_is_not_ignored_if_the_command_refuses_to_replace_it():
    write({"cluster.yaml": CLUSTER, "worker.yaml": "mine"})
    assert main(["user-data", "cluster.yaml"]) == Exit.BLOCKED
    assert added_by_git() == {"cluster.yaml", "worker.yaml"}


def test_no_key_is_written_if_it_cannot_be_ignored():
    Path(".dockerignore").mkdir()
    assert main(["secrets", "new", "keys"]) != Exit.OK
    assert not Path("keys").exists()


@pytest.mark.parametrize(
    "words", ["secrets new -", "user-data cluster.yaml --role server --secrets ../keys"]
)
def test_keys_that_the_shell_redirects_into_a_file_are_ignored(monkeypatch, words):
    write({"cluster.yaml": CLUSTER})
    main(["secrets", "new", "../keys"])
    with Path("output").open("w") as output, monkeypatch.context() as patched:
        patched.setattr(sys, "stdout", output)
        assert main(words.split()) == Exit.OK
    assert "cluster_key" in Path("output").read_text()
    assert exposed() == {"cluster.yaml"}


@pytest.mark.parametrize("directory", ["saved", "."])
def test_a_download_is_ignored_while_it_arrives_and_afterwards(monkeypatch, directory):
    stream = stream_of(TOP, member("data/rows"))

    def download(*, plan):
        arguments = argparse.Namespace(download=Path(directory), plan=plan)
        restore._receive(lambda output: 0 * os.write(output.fileno(), stream), arguments)

    download(plan=True)
    assert os.listdir() == [".git"]
    write({f"{directory}/mine": ""})
    with monkeypatch.context() as killed:
        killed.setattr(download_stream, "shutil", Mock())
        killed.setattr(Path, "rename", Mock(side_effect=Killed))
        with pytest.raises(Killed):
            download(plan=False)
    download(plan=False)
    assert len(list(Path().rglob("rows"))) == 2
    assert added_by_git() == in_image() == {str(Path(directory, "mine"))}


@pytest.mark.parametrize("directory", ["dumps", "."])
def test_unpacked_files_are_ignored(directory):
    backup._keep_unpacked_out(Path(directory), ["db/all.sql"])
    write({f"{directory}/db/all.sql": "rows", "db/mine.sql": ""})
    assert added_by_git() == in_image() == {"db/mine.sql"}


def test_the_production_example_commits_no_password_even_before_it_is_used():
    shutil.copytree(DOCS.parent / "examples/production", "prod")
    before = added_by_git()
    write({f"prod/{name}": "x" for name in ("db_password", "admin_password", ".env", "restic.env")})
    assert added_by_git() == before


# -- Commands that are added later

GUARDS = {"keep_out", "keep_private", "ignore_keys", "_keep_unpacked_out"}
#: These leave it to their callers.
WRITERS = {"receive_file", "load_or_create_keys", "replace_user_data", "download_stream.receive"}
WRITERS |= {"key_files.write_user_data", "bundle.write"}


def writes_private_file(call):
    name = ast.unparse(call.func)
    is_private = name.endswith(".write") and ast.unparse(call).endswith(f", {0o600})")
    is_on_node = name.startswith("host.")
    is_unpacking = any(keyword.arg == "into" for keyword in call.keywords)
    is_writer = name == "receive" or not WRITERS.isdisjoint({name, name.rpartition(".")[2]})
    return (is_private and not is_on_node) or is_unpacking or is_writer


def unguarded_functions(text):
    for function in ast.walk(ast.parse(text)):
        if isinstance(function, ast.FunctionDef):
            calls = [node for node in ast.walk(function) if isinstance(node, ast.Call)]
            for call in sorted(calls, key=lambda each: each.lineno):
                if ast.unparse(call.func).rpartition(".")[2] in GUARDS:
                    break
                if writes_private_file(call):
                    yield function.name
                    break


def test_each_function_that_writes_a_private_file_ignores_it_first():
    product = DOCS.parent / "nodeagent"
    found = {
        f"{path.stem}.{name}"
        for path in (*product.glob("commands/*.py"), *product.glob("laptop/**/*.py"))
        if not path.stem.endswith("on_node")  # these write on a node, outside any project
        for name in unguarded_functions(path.read_text("utf-8"))
    }
    assert found == {
        *("key_files.load_or_create_keys", "key_files.replace_user_data"),  # see WRITERS
        "key_files.write_user_data",
        "directory.write_machines",  # it only copies a file that the user has put there
    }
