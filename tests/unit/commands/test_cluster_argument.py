"""How a command finds its cluster directory."""

from pathlib import Path

import pytest

from nodeagent.commands import cluster_argument
from nodeagent.commands.cluster_argument import find_cluster
from nodeagent.core.errors import UsageError

DEMO = "demo/machines.txt demo/cluster.yaml"
PROD = "prod/machines.txt prod/cluster.yaml"


@pytest.fixture(autouse=True)
def on_a_laptop(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("NODEAGENT_CLUSTER", raising=False)
    monkeypatch.setattr(cluster_argument.paths, "SPEC", tmp_path / "etc/nodeagent/spec.yaml")


def create(files):
    for path in map(Path, files.split()):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()


@pytest.mark.parametrize(
    ("files", "variable", "found"),
    [
        (DEMO, "", "demo"),
        (f"{DEMO} machines.txt secrets.json app/secrets.json k8s/cluster.yaml", "", "demo"),
        ("machines.txt cluster.yaml nodes/a.yaml", "", "."),
        (f"{DEMO} {PROD}", "prod", "prod"),
        (f"{DEMO} far/away/machines.txt", "far/away", "far/away"),
    ],
)
def test_the_cluster_is_the_variable_or_the_only_one_here(files, variable, found, monkeypatch):
    create(files)
    monkeypatch.setenv("NODEAGENT_CLUSTER", variable)
    assert find_cluster() == Path(found)


def test_a_link_is_not_a_second_cluster():
    create(DEMO)
    Path("current").symlink_to("demo")
    Path("loop").symlink_to("loop")
    assert find_cluster() == Path("demo")


@pytest.mark.parametrize(
    ("files", "variable", "said"),
    [
        ("app/secrets.json app/cluster.yaml", "", "no cluster directory here"),
        (f"{DEMO} {PROD}", "", r"\(demo, prod\)"),
        (DEMO, "prdo", "NODEAGENT_CLUSTER is prdo"),
        (f"{DEMO} etc/nodeagent/spec.yaml", "demo", "on a node"),
    ],
)
def test_no_cluster_is_guessed(files, variable, said, monkeypatch):
    create(files)
    monkeypatch.setenv("NODEAGENT_CLUSTER", variable)
    with pytest.raises(UsageError, match=said):
        find_cluster()
