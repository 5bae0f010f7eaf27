"""A database that may run on any node comes back with its rows, on machines of other names."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.rig import pages
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import Lab
from tests.lab.scenarios import backups, volumes
from tests.lab.scenarios.volumes import Owner, query

PAGE = "restore.md"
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


def test_each_node_backs_up_its_own_and_plain_restic_opens_all(owner: Owner) -> None:
    listed = backups.listed(owner["server1"])
    found = [(each["name"], each["node"], each["consistency"]) for each in listed["volumes"]]
    assert found == [
        ("/srv/files", "server1", "consistent"),
        ("site_database", "worker1", "consistent"),
    ]
    assert listed["not_backed_up"] == []
    of_server, of_worker = (each["repository"] for each in listed["volumes"])
    owner.restic(of_worker, pages.printed(PAGE, "--target out"))
    assert (owner.laptop.home / "out/_data/PG_VERSION").read_text() == "17\n"

    password = owner.restic(of_server, "echo $RESTIC_PASSWORD").split()[0]
    assert password in owner["server1"].read(str(paths.VOLUMES_GRANT))
    worker = owner["worker1"]
    readable = cluster.ask_consul(worker, "kv/?keys").split('"')[1::2]
    texts = [cluster.ask_consul(worker, f"kv/{key}?raw") for key in readable]
    assert any(of_worker in text for text in texts)
    assert not any(password in text for text in texts)


def test_all_machines_are_lost_and_one_command_brings_the_rows_back(owner: Owner) -> None:
    files = owner["server1"].sh(f"cd /srv/files; {DESCRIBE_FILES}")
    owner.destroy("server1", "worker1")
    owner.rent({"server2": 12, "worker2": 22})
    command = pages.printed(PAGE, "--machines machines.txt\n").strip()
    said = owner.laptop.must(f"{command} --open")
    assert "worker2: site_database is back" in said
    assert "Up: db, files" in said
    assert "What it had before" not in said, "a task has started on an empty volume"
    server, worker = owner["server2"], owner["worker2"]
    assert query(worker, ROWS) == "kept"
    task = volumes.container(worker, "db")
    assert server.sh(f"cd /srv/files; {DESCRIBE_FILES}") == files
    volumes.container(server, "files")
    volumes.wait_released(server)
    assert worker.sh("docker ps --all --quiet") == task
    wait_until(lambda: not server.sh("docker volume ls -qf name=site"), 60, "the blocked one to go")


def test_a_move_loses_no_acknowledged_row(owner: Owner) -> None:
    *_, name = (name for name in owner.machines if name.startswith("worker"))
    worker, server = owner[name], owner[name.replace("worker", "server")]
    with volumes.writing([worker, server]) as writes:
        said = owner.laptop.must(f"nodeagent move demo db {server.name}")
    assert {row.partition("-")[0] for row in writes.rows} == {worker.name, server.name}
    assert writes.rows <= volumes.written_rows(server)
    assert "node.labels.nodeagent.data.site_database==true" in said
    start = f"docker run --rm --network none -v site_database:/data {cluster.BOX_IMAGE} true 2>&1"
    assert "_data.has-moved" in worker.sh(start, check=False)
