"""The reader follows the pages. After each task, a test checks what its page promises."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from tests.campaigns.deploy_page.conftest import (
    IMAGE,
    TIMEOUT_S,
    Developer,
    make_computer,
)
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine

pytestmark = pytest.mark.in_order

DEPLOY = "nodeagent deploy demo stack.yaml"


def edit(file: Path, old: str, new: str) -> None:
    text = file.read_text()
    assert text.count(old) == 1, old
    file.write_text(text.replace(old, new))


def last_password(reader: Developer) -> str:
    return (reader.laptop.home / ".env").read_text().split()[-1].removeprefix("DB_PASSWORD=")


def test_the_first_deployment_pulls_from_a_private_registry(reader: Developer) -> None:
    reader.follow_until("# compose.yaml")
    assert reader.served_version() == "1.0"


def test_a_compose_file_is_deployed_with_its_fixes_and_its_files_are_copied(
    reader: Developer,
) -> None:
    laptop = reader.laptop
    reader.follow_until("--print-fixes")
    assert laptop.type("nodeagent deploy demo compose.yaml").endswith("exit 78")
    reader.follow_until("build: .")
    laptop.must("mkdir -p data/pages && echo Welcome > data/pages/index")
    laptop.must("tar -C data -cf - . | nodeagent exec demo wiki_web -- tar -C /data -xf -")
    assert reader.in_container("wiki_web", "cat /data/pages/index") == "Welcome"
    laptop.must("nodeagent undeploy demo wiki --volumes --yes")


def test_an_image_is_built_and_deployed_without_the_clusters_keys(reader: Developer) -> None:
    edit(reader.laptop.home / "stack.yaml", f"    image: {IMAGE}:1.0\n", "")
    reader.commit("1.1")
    reader.follow_until("POSTGRES_USER")
    assert reader.served_version() == "1.1"
    assert "demo" not in reader.in_container("shop_web", "ls /app").split()


def test_the_password_in_the_env_file_becomes_a_secret(
    reader: Developer, machines: dict[str, Machine]
) -> None:
    reader.follow_until("new=")
    password = last_password(reader)
    assert reader.in_container("shop_web", "cat /run/secrets/db_password") == password
    assert reader.query("SELECT current_user") == "shop"
    assert password not in machines["server1"].sh("docker service inspect shop_web shop_db")
    reader.laptop.must("git check-ignore .env")


def test_the_password_is_changed(reader: Developer) -> None:
    old = last_password(reader)
    reader.follow_until("pg_dump --format")
    assert reader.in_container("shop_web", "cat /run/secrets/db_password") == last_password(reader)
    assert last_password(reader) != old
    assert reader.query("SELECT current_user") == "shop"


@pytest.mark.usefixtures("old_database")
def test_a_database_with_other_roles_is_imported(reader: Developer) -> None:
    reader.follow_until("/app/migrate")
    assert reader.query("SELECT item FROM orders") == "teapot"


def test_a_migration_runs_and_a_failed_one_stops_the_release(reader: Developer) -> None:
    laptop = reader.laptop
    reader.next_step()
    release = reader.left[0].text
    reader.follow_until("crond")
    assert reader.query("SELECT count(paid) FROM orders") == "0"

    edit(laptop.home / "migrate", "TABLE orders", "TABLE typo")
    (laptop.home / "version").write_text("broken")
    said = laptop.type(release)
    edit(laptop.home / "migrate", "TABLE typo", "TABLE orders")
    (laptop.home / "version").write_text("1.1")
    assert said.endswith("exit 3")
    assert 'relation "typo" does not exist' in said
    assert reader.served_version() == "1.1"


def test_the_cron_job_writes_to_the_services_log(
    reader: Developer, machines: dict[str, Machine]
) -> None:
    """The schedule is changed to every minute, which also replaces the config."""
    reader.follow_until("--scale web=0")
    edit(reader.laptop.home / "stack.yaml", "0 3 * * *", "* * * * *")
    reader.laptop.must(DEPLOY)

    def has_run() -> bool | Waiting:
        log = machines["server1"].sh("docker service logs --raw shop_cron 2>&1")
        return "cleaned up after teapot" in log or Waiting(log)

    wait_until(has_run, 90, "the cron job", pause_s=2)


def test_postgresql_is_upgraded_and_the_upgrade_can_be_undone(
    reader: Developer, machines: dict[str, Machine]
) -> None:
    stack = reader.laptop.home / "stack.yaml"
    before = stack.read_text()
    reader.follow_until("pg_dump --username")
    for name in ("server1", "worker1"):
        writers = machines[name].sh("docker ps --quiet -f name=shop_web -f name=shop_cron")
        assert not writers, "a write after the dump would be lost"
    reader.follow_until("# .github/workflows/")
    assert reader.query("SHOW server_version").startswith("18.")
    assert reader.query("SELECT item FROM orders") == "teapot"
    reader.in_container("shop_db", "test -s /var/lib/postgresql/18/docker/PG_VERSION")

    stack.write_text(before)
    reader.laptop.must(f"{DEPLOY} --switch-data db")
    assert reader.query("SHOW server_version").startswith("17.")
    assert reader.query("SELECT item FROM orders") == "teapot"


def test_the_workflow_deploys_an_image_that_nodes_can_pull_after_the_job(
    lab: Lab,
    reader: Developer,
    machines: dict[str, Machine],
    tmp_path: Path,
) -> None:
    """The runner has only a fresh clone, the secrets, and an SSH key for its own Engine."""
    home = reader.laptop.home
    job = yaml.safe_load(reader.left[0].text)["jobs"]["deploy"]
    reader.next_step()
    assert reader.left == []
    reader.commit("2.0")
    runner, key = make_computer(lab, tmp_path)
    machines["builder"].sh(f"echo '{key}' >> /root/.ssh/authorized_keys")
    runner.must(f"git clone --quiet {home} . && test ! -e demo/secrets.json -a ! -e .env")
    context = {
        "secrets.SSH_KEY": (home.parent / "key").read_text(),
        "secrets.DB_PASSWORD": last_password(reader),
    }
    _checkout, _install, *steps = job["steps"]
    for step in steps:
        variables = {**runner.environment, "SSH_AGENT_PID": ""}
        for name, expression in step["env"].items():
            variables[name] = context[re.sub(r"[${} ]", "", expression)]
        # GitHub runs a step with `bash -e`, and ends the processes that a job leaves behind.
        prologue = "set -e\ntrap '[ -z \"$SSH_AGENT_PID\" ] || kill $SSH_AGENT_PID' EXIT\n"
        replace(runner, environment=variables).must(prologue + step["run"])
    assert reader.served_version() == "2.0"

    server = machines["server1"]
    tasks = "docker service ps -f desired-state=running --format '{{.Node}} {{.CurrentState}}'"
    [other] = {"server1", "worker1"} - {server.sh(f"{tasks} shop_web").split()[0]}
    # That node may have run the new image as the job or as cron.
    server.sh("docker service rm shop_cron shop_migrate")
    image = server.sh(
        "docker service inspect -f {{.Spec.TaskTemplate.ContainerSpec.Image}} shop_web"
    )

    def lacks_image() -> bool:
        machines[other].run("docker", "image", "rm", "--force", image, check=False)
        return machines[other].run("docker", "image", "inspect", image, check=False).returncode != 0

    wait_until(lacks_image, TIMEOUT_S, f"{other} to have no image")
    server.sh(f"docker service update --detach --constraint-add node.hostname=={other} shop_web")

    def has_moved() -> bool | Waiting:
        said = server.sh(f"{tasks} shop_web")
        return said.startswith(f"{other} Running") or Waiting(said)

    wait_until(has_moved, 60, "the task to move")
