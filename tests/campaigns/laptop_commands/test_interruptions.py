"""An expired password, a migration during a reboot, and a deleted volume on a removed node."""

from __future__ import annotations

import re

import pytest

from tests.campaigns.jobs import counting
from tests.lab.rig.host import wait_until
from tests.lab.scenarios import volumes
from tests.lab.standins.laptop import Background

pytestmark = pytest.mark.in_order

BOOTSTRAP = "nodeagent bootstrap demo machines.txt --open"
NEW_PASSWORD = "correct-horse-7"
#: Types the new password at each prompt of a command, on a terminal.
ANSWER_PROMPTS = f"""
import os, pty, sys
def read(terminal):
    text = os.read(terminal, 1024)
    if text.lower().rstrip().endswith(b"password:"):
        os.write(terminal, b"{NEW_PASSWORD}\\n")
    return text
pty.spawn(sys.argv[1:], read)
"""


@pytest.fixture(scope="module")
def owner(lab, tmp_path_factory):
    with volumes.owner(lab, tmp_path_factory.mktemp("laptop")) as made:
        made.rent({"server1": 11, "worker1": 21}, stand_ins=())
        yield made


def start_migration(owner, name):
    """Deploy a job on the server. It ends when /srv/NAME exists, and its data is on the worker."""
    services = {
        "db": counting.box(
            "echo row >/data/rows; exec sleep 1d",
            volumes=["data:/data"],
            deploy={"placement": {"constraints": ["node.role==worker"]}},
        ),
        "migrate": counting.box(
            f"until [ -e /srv/{name} ]; do sleep 0.2; done",
            volumes=["/srv:/srv:ro"],
            depends_on=["db"],
            deploy={"placement": {"constraints": ["node.role==manager"]}},
        ),
        "web": counting.web(1, "migrate"),
    }
    command = counting.write(owner, "shop", services, volumes={"data": {}})
    deployment = Background.start(owner.laptop, name, command)
    counting.node_of(owner, "shop_migrate")
    return deployment


def exit_code(command):
    wait_until(lambda: command.read("code"), 600, f"{command.name} to end", pause_s=1)
    print(command.read(), command.read("err"))
    return int(command.read("code"))


def test_the_printed_login_renews_an_expired_password(owner):
    owner["worker1"].sh("chage -d 0 root")
    said = owner.laptop.type(BOOTSTRAP)
    print(said)
    assert "the password of root has expired" in " ".join(said.split())
    [login] = re.findall(r"ssh root@[\d.]+", said)
    (owner.laptop.home / "answer.py").write_text(ANSWER_PROMPTS)
    print(owner.laptop.must(f"python3 answer.py {login}"))
    owner.laptop.must(BOOTSTRAP)


def test_a_reboot_waits_for_the_migration_that_uses_its_database(owner):
    deployment = start_migration(owner, "first")
    command = "{ nodeagent reboot demo worker1 --yes 2>&1; }"
    reboot = Background.start(owner.laptop, "reboot", command)
    reboot.wait_for("Waiting, because the job shop_migrate may be using shop_db on worker1")
    assert counting.node_of(owner, "shop_db") is owner["worker1"]
    owner["server1"].sh("touch /srv/first")
    assert (exit_code(deployment), exit_code(reboot)) == (0, 0)


def test_a_drain_on_the_node_waits_and_its_advice_interrupts_the_job(owner):
    deployment, server = start_migration(owner, "second"), owner["server1"]
    said = server.sh("nodeagent drain --timeout 1 2>&1 || true", timeout_s=120)
    print(said)
    assert "because the job shop_migrate is running on server1" in " ".join(said.split())
    assert "running" in counting.tasks(owner, "shop_migrate").values()
    force = re.findall(r"sudo (nodeagent drain --force server1)", " ".join(said.split()))[0]
    said = server.sh(f"{force} 2>&1", timeout_s=300)
    print(said)
    assert "may have interrupted" in " ".join(said.split())
    assert exit_code(deployment) != 0
    server.sh("nodeagent drain --back", timeout_s=120)


def test_a_volume_that_undeploy_has_deleted_is_not_lost_with_its_node(owner):
    owner.laptop.must("nodeagent undeploy demo shop --volumes --yes")
    assert [each["name"] for each in owner.listed()["volumes"]] == ["shop_data"]
    records = "nodeagent consul kv get -recurse nodeagent/demo/volumes/repositories/"
    wait_until(lambda: '"is_active": false' in owner["server1"].sh(records), 120, "the next round")
    print(owner.laptop.must("nodeagent remove demo worker1 --yes"))
    assert owner.listed()["volumes"] == []
