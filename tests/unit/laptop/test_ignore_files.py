"""Keys and passwords stay out of git and images. The real git judges `.gitignore`."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from nodeagent.commands.deploy import _ignore_secret_files
from nodeagent.laptop.deploy.read.files import read_project
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.machine.linux.files import LocalFiles
from tests.lab.rig.pages import DOCS

STACK = """\
services:
  web: {image: web, env_file: [plain.env, "conf/my [db].env"]}
secrets:
  word: {environment: WORD}
  tls: {file: "#tls.pem"}
"""


@pytest.fixture(autouse=True)
def repository(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    subprocess.run(["git", "init", "--quiet"], check=True)


def write(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_bytes(text.encode())


def added_by_git():
    listed = subprocess.check_output(["git", "ls-files", "-z", "--others", "--exclude-standard"])
    return {name for name in listed.decode().split("\0") if name and not name.endswith("ignore")}


def deploy(stack):
    said: list[str] = []
    _ignore_secret_files(read_project([Path(stack)], {}), LocalFiles(), said.append)
    return said


def test_deploy_ignores_the_files_with_secrets_once_and_no_others():
    write({"stack.yaml": STACK, ".env": "WORD=hush", "#tls.pem": "key", "plain.env": "TAG=1"})
    write({"conf/my [db].env": "URL=postgres://app:hush-hush@db/app", ".gitignore": "a\r\nb"})
    assert deploy("stack.yaml") == [
        "Added the files with the stack's secrets to .gitignore and .dockerignore."
    ]
    assert added_by_git() == {"stack.yaml", "plain.env"}
    assert Path(".gitignore").read_bytes().startswith(b"a\r\nb\r\n# Added by nodeagent")
    assert ".env" in Path(".dockerignore").read_text().splitlines()
    assert deploy("stack.yaml") == []


def test_a_file_that_the_user_has_excepted_stays():
    write({"stack.yaml": "services: {}", ".env": "API_KEY=public", ".gitignore": "!/.env\n"})
    deploy("stack.yaml")
    assert ".env" in added_by_git()


def test_the_cluster_directory_is_in_no_build_context_around_it():
    write({"Dockerfile": "", "web.Dockerfile.dockerignore": "", "ops/all/demo/secrets.json": ""})
    said: list[str] = []
    for _ in range(2):
        ClusterDirectory(Path("ops/all/demo"), LocalFiles()).ignore_keys(said.append)
    assert said == [
        "Added the files with the cluster's keys to ops/all/demo/.gitignore and "
        "ops/all/.dockerignore and .dockerignore and web.Dockerfile.dockerignore."
    ]
    found = Path().rglob("*.dockerignore")
    assert {str(each): each.read_text().split()[-1] for each in found} == {
        ".dockerignore": "ops/all/demo",
        "web.Dockerfile.dockerignore": "ops/all/demo",
        "ops/all/.dockerignore": "demo",
    }
    assert added_by_git() == {"Dockerfile"}


def test_the_production_example_commits_no_password_even_before_it_is_used():
    shutil.copytree(DOCS.parent / "examples/production", "prod")
    before = added_by_git()
    write({f"prod/{name}": "x" for name in ("db_password", "admin_password", ".env", "restic.env")})
    assert added_by_git() == before
