"""What is sent to the Engine for an object of a backup; contract/ has what it makes of that."""

from __future__ import annotations

import copy
from unittest.mock import Mock

import pytest

from nodeagent import cli
from nodeagent.agent.operations.restore.swarm_objects import create_from_backup
from nodeagent.machine.backup.tools import BackupTools
from tests.unit.machine.backup.test_file_format import sample_backup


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


@pytest.mark.parametrize("option", ["--restore-object", "--bring-back", "--b"])
def test_the_former_option_works_and_is_named_nowhere(
    option: str, capsys: pytest.CaptureFixture[str]
) -> None:
    parser = cli.make_parser(["backup"])
    assert parser.parse_args(["backup", option, "secret/db"]).restore_object == "secret/db"
    for arguments in (["--help"], [option], [option, "secret/db", "--now"]):
        with pytest.raises(SystemExit):
            parser.parse_args(["backup", *arguments])
        output = "".join(capsys.readouterr())
        assert "--restore-object" in output
        assert "bring-back" not in output
