"""The release's one file under each Python that it is built for, as on an owner's laptop."""

from __future__ import annotations

import json
import os
import zipfile
from dataclasses import dataclass
from pathlib import Path

import pytest
import yaml

from nodeagent import __version__
from nodeagent.machine.release import release_file
from nodeagent.machine.release.builder import BUILD_TOOLS
from tests.contract.surroundings import offline
from tests.lab.clusters import cluster
from tests.lab.clusters.cluster import PROJECT
from tests.lab.rig import conda
from tests.lab.rig.host import run

pytestmark = pytest.mark.full  # `make test` fetches nothing from conda-forge

CLUSTER = "cluster: demo\nservers: 3\naddress: metadata:private\njoin: [10.10.0.11]\n"


@dataclass(frozen=True)
class Release:
    """The release's file, and the Python that runs it. It unpacks itself into `home`."""

    python: Path
    file: Path
    home: Path

    def run(self, *words: str | Path, input: str | None = None, **variables: str) -> str:
        """What it prints. It has to succeed, and without a warning of Python's."""
        env = {"PATH": os.defpath, "HOME": str(self.home), **variables}
        with offline():
            # -S: what is installed beside this Python must not make up for what the file lacks.
            done = run(self.python, "-S", self.file, *words, input=input, env=env, cwd=self.home)
        assert "Warning:" not in done.stderr
        return done.stdout


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """One for all Pythons, as on a machine that is upgraded to the next one."""
    return tmp_path_factory.mktemp("home")


@pytest.fixture(params=release_file.PYTHONS)
def release(request: pytest.FixtureRequest, home: Path) -> Release:
    return Release(conda.python(request.param), cluster.release(), home)


def test_every_module_imports(release: Release) -> None:
    script = Path(__file__).with_name("import_all.py")
    imported = set(release.run(script, SHIV_INTERPRETER="1").split())
    expected = {"_cffi_backend", "yaml._yaml"}  # compiled separately for each Python
    for file in (PROJECT / "nodeagent").rglob("[!_]*.py"):
        expected.add(".".join(file.relative_to(PROJECT).with_suffix("").parts))
    assert expected - imported == set()


def test_the_file_has_its_licence_and_none_of_the_build_tools() -> None:
    with zipfile.ZipFile(cluster.release()) as archive:
        licence = archive.read("site-packages/nodeagent/data/LICENSE")
        folders = {"/".join(name.split("/")[:2]) for name in archive.namelist()}
    assert licence == (PROJECT / "LICENSE").read_bytes()
    tools = {f"site-packages/{name}" for name in (*BUILD_TOOLS, "click", "setuptools")}
    assert folders & tools == set()


def test_the_verbs_for_a_laptop_work(release: Release, tmp_path: Path) -> None:
    assert release.run("--version").startswith(f"nodeagent {__version__} (build ")
    assert "user-data" in release.run("help", "--all")
    schema = json.loads((PROJECT / "docs/node.schema.json").read_text("utf-8"))
    assert json.loads(release.run("schema")) == schema

    secrets, cluster_file = tmp_path / "secrets.json", tmp_path / "cluster.yaml"
    cluster_file.write_text(CLUSTER, "utf-8")
    release.run("secrets", "new", secrets)
    user_data = release.run("user-data", "--role", "server", "--secrets", secrets, cluster_file)
    written = yaml.safe_load(user_data)["write_files"]
    files = {Path(file["path"]).name: file["content"] for file in written}
    assert json.loads(files["secrets.json"]) == json.loads(secrets.read_text("utf-8"))
    spec = json.loads(release.run("validate", "--json", "-", input=files["node.yaml"]))
    assert (spec["cluster"], spec["role"]) == ("demo", "server")
