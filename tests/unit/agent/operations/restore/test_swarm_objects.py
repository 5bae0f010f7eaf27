"""What is sent to the Engine for an object of a backup; contract/ has what it makes of that."""

from __future__ import annotations

import copy
import shutil
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodeagent.agent.features.cluster_backups.backup_job import BackupJob
from nodeagent.agent.operations.restore.swarm_objects import create_from_backup
from nodeagent.cli import main
from nodeagent.core.errors import Exit
from nodeagent.machine.backup.tools import BackupTools
from tests.unit.agent.operations.restore.restored_cluster import service as make_service
from tests.unit.clusters.native import ready_cluster
from tests.unit.machine.backup.test_file_format import SAMPLE_BACKUPS, sample_backup


def test_networks_in_the_deprecated_field_are_sent_in_the_tasks_template() -> None:
    backup = sample_backup()
    name, service = next(iter(backup.objects_by_name("service").items()))
    networks = service["Spec"]["TaskTemplate"].pop("Networks")
    service["Spec"]["Networks"] = copy.deepcopy(networks)
    tools = Mock(BackupTools)
    tools.swarm_contents.return_value = {**backup.listed, "service": []}
    create_from_backup("service", name, backup, tools, print)
    _, sent, _ = tools.swarm_create.call_args.args
    assert sent["TaskTemplate"]["Networks"] == networks
    assert "Networks" not in sent


@pytest.fixture
def from_file(tmp_path: Path) -> list[str]:
    secrets = Path(shutil.copy(SAMPLE_BACKUPS / "secrets.json", tmp_path))
    secrets.chmod(0o600)
    return [f"--file={SAMPLE_BACKUPS / 'format-1.backup'}", f"--secrets={secrets}"]


@pytest.fixture
def tools(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """The tools of a server of another cluster, which has the service shop_web and no backups."""
    server = ready_cluster().machines["server11"]
    vars(server.engine).update(swarm_services=lambda: [make_service("shop_web")])
    tools = Mock(BackupTools)
    tools.swarm_contents.return_value = {"secret": []}
    job = BackupJob(server.spec, server.host, tools)
    monkeypatch.setattr("nodeagent.commands.backup.local_backup_job", lambda _command: job)
    for module in ("command_line", "restore"):
        monkeypatch.setattr(f"nodeagent.commands.{module}.is_node", lambda: True)
    return tools


def test_an_object_is_restored_from_a_given_file(tools: Mock, from_file: list[str]) -> None:
    assert main(["restore", "secret/shop_word"]) == Exit.BLOCKED
    assert main(["restore", "secret/shop_word", *from_file, "--plan"]) == Exit.OK
    tools.swarm_create.assert_not_called()
    assert main(["restore", "secret/shop_word", *from_file]) == Exit.OK
    kind, sent, *_ = tools.swarm_create.call_args.args
    assert (kind, sent["Name"]) == ("secret", "shop_word")


@pytest.mark.usefixtures("tools")
def test_a_given_file_is_not_ignored_for_a_service_that_exists(
    from_file: list[str],
    capfd: pytest.CaptureFixture[str],
) -> None:
    assert main(["restore", "service/shop_web", *from_file]) == Exit.BLOCKED
    assert "leave out --file" in capfd.readouterr().err
