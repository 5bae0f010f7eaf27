"""A database that may run on any node comes back with its rows, on machines of other names."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.rig import pages
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios import backups, volumes
from tests.lab.scenarios.volumes import Owner, query

PAGE = "volumes.md"
ROWS = "SELECT string_agg(word, ' ') FROM words"
#: Run in the directory of the bind mount.
MAKE_FILES = """
mkdir own; echo text >own/file; ln own/file linked; ln -s /etc/passwd away; mkfifo pipe
python3 -c "import os; os.setxattr('own/file', 'user.colour', b'red')"
python3 -c "import os; os.setxattr('.', 'user.top', b'1')"
chown -R 1234:5678 .; chmod 4750 own/file; chmod 2770 .
"""
DESCRIBE_FILES = """
find . -printf '%p %y %U:%G %m %n %l\\n' | sort
python3 -c "import os; print(os.getxattr('own/file', 'user.colour'), os.getxattr('.', 'user.top'))"
"""


@pytest.fixture(scope="module")
def owner(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Owner]:
    with volumes.owner(lab, tmp_path_factory.mktemp("laptop")) as made:
        made.rent({"server1": 11, "worker1": 21})
        made.laptop.must("nodeagent bootstrap demo machines.txt --open")
        server, worker = made["server1"], made["worker1"]
        server.sh(f"mkdir /srv/files; cd /srv/files; {MAKE_FILES}")
        server.sh(
            f"{volumes.CREATE} --name files --mode global --constraint node.role==manager "
            "--label nodeagent.backup.binds=true --mount type=bind,src=/srv/files,dst=/files "
            "--mount src=cache,dst=/cache,volume-label=nodeagent.disposable=true "
            f"{cluster.BOX_IMAGE} sleep 1d"
        )
        volumes.start_database(server, "--constraint node.role==worker")
        query(worker, "CREATE TABLE words (word text); INSERT INTO words VALUES ('kept')")
        server.sh("docker service update --detach --constraint-rm node.role==worker db")
        volumes.container(server, "files")
        made.laptop.must("nodeagent backup demo --now")
        yield made


def with_plain_restic(owner: Owner, name: str, command: str) -> str:
    """Type the page's lines. This restic is too old to take the storage's login from variables."""
    address = volumes.ADDRESS.replace("//", f"//demo:{volumes.STORAGE_PASSWORD}@")
    opening = pages.printed(PAGE, "RESTIC_PASSWORD=")
    return owner.laptop.type(f"address={address} name={name}\n{opening}{command}")


def test_each_node_backs_up_its_own_and_plain_restic_opens_all(owner: Owner) -> None:
    listed = backups.listed(owner["server1"])
    found = [(each["name"], each["node"], each["consistency"]) for each in listed["volumes"]]
    assert found == [
        ("/srv/files", "server1", "consistent"),
        ("site_database", "worker1", "consistent"),
    ]
    assert listed["not_backed_up"] == []
    of_server, of_worker = (each["repository"] for each in listed["volumes"])
    restore = pages.printed(PAGE, "--target out")
    assert with_plain_restic(owner, of_worker, restore).endswith("exit 0")
    assert (owner.laptop.home / "out/_data/PG_VERSION").read_text() == "17\n"

    password = with_plain_restic(owner, of_server, "echo $RESTIC_PASSWORD").split()[0]
    assert password in owner["server1"].read(str(paths.VOLUMES_GRANT))
    worker = owner["worker1"]
    readable = cluster.ask_consul(worker, "kv/?keys").split('"')[1::2]
    texts = [cluster.ask_consul(worker, f"kv/{key}?raw") for key in readable]
    assert any(of_worker in text for text in texts)
    assert not any(password in text for text in texts)


def is_released(server: Machine) -> bool | Waiting:
    left = server.sh("docker service inspect db files; docker node inspect $(docker node ls -q)")
    return "nodeagent.volumes" not in left or Waiting(left)


def test_all_machines_are_lost_and_one_command_brings_the_rows_back(owner: Owner) -> None:
    files = owner["server1"].sh(f"cd /srv/files; {DESCRIBE_FILES}")
    owner.destroy("server1", "worker1")
    download = pages.printed(PAGE, "latest --target .")
    assert with_plain_restic(owner, "cluster", download).endswith("exit 0")
    owner.rent({"server2": 12, "worker2": 22})
    said = owner.laptop.must("nodeagent bootstrap demo machines.txt --open --restore demo-*.backup")
    assert "worker2: site_database is back" in said
    assert "What it had before" not in said, "a task has started on an empty volume"
    server, worker = owner["server2"], owner["worker2"]
    assert query(worker, ROWS) == "kept"
    task = volumes.container(worker, "db")
    assert server.sh(f"cd /srv/files; {DESCRIBE_FILES}") == files
    volumes.container(server, "files")
    wait_until(lambda: is_released(server), 120, "the constraints and labels to be removed")
    assert worker.sh("docker ps --all --quiet") == task
    assert "site_database" not in server.sh("docker volume ls")


def test_one_node_is_lost_and_its_volume_is_restored_on_another(owner: Owner) -> None:
    *_, worker = (name for name in owner.machines if name.startswith("worker"))
    server = owner[worker.replace("worker", "server")]
    query(owner[worker], "INSERT INTO words VALUES ('too')")
    owner.laptop.must("nodeagent backup demo --now")
    owner.destroy(worker)
    said = owner.laptop.must(f"nodeagent remove demo {worker} --destroyed --yes")
    [advice] = re.findall(r"^  (nodeagent backup .*) NODE$", said, re.MULTILINE)
    assert query(server, "SELECT count(*) FROM pg_tables WHERE tablename = 'words'") == "0"

    refusal = owner.laptop.type(f"{advice} {server.name}")
    [pin] = re.findall(r"docker service update .*", refusal)
    server.sh(pin)
    said = owner.laptop.must(f"{advice} {server.name}")
    assert query(server, ROWS) == "kept too"
    [aside] = re.findall(r"What it had before is in (\S+)", said)
    assert server.read(f"{aside}/PG_VERSION") == "17\n"
