"""What is sent to the Engine for an object of a backup; contract/ has what it makes of that."""

from __future__ import annotations

import copy
from unittest.mock import Mock

from nodeagent.features.backups.restore_object import bring_back
from nodeagent.machine.backup_tools import BackupTools
from tests.unit.features.backups.test_backup_file import kept


def test_networks_in_the_deprecated_field_are_sent_in_the_tasks_template() -> None:
    backup = kept()
    name, service = next(iter(backup.named("service").items()))
    networks = service["Spec"]["TaskTemplate"].pop("Networks")
    service["Spec"]["Networks"] = copy.deepcopy(networks)
    tools = Mock(BackupTools)
    tools.swarm_contents.return_value = {**backup.listed, "service": []}
    bring_back("service", name, backup, tools, print)
    _, sent, _ = tools.swarm_create.call_args.args
    assert sent["TaskTemplate"]["Networks"] == networks
    assert "Networks" not in sent
