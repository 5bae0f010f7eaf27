"""`move` and `restore` take a service without its stack's prefix, as `exec` does."""

from unittest.mock import Mock

import pytest

from nodeagent.agent.operations.move import Move
from nodeagent.agent.operations.restore.restore import RestoreOperation
from nodeagent.agent.operations.restore.volume_plan import RestoreRequest
from nodeagent.core.errors import UsageError
from nodeagent.machine.swarm.services import STACK_LABEL, SwarmService


def services(names):
    return {
        name: SwarmService.with_spec({"Name": name, "Labels": {STACK_LABEL: name.split("_")[0]}})
        for name in names.split()
    }


def host_with(names):
    return Mock(engine=Mock(swarm_services=lambda: list(services(names).values())))


@pytest.mark.parametrize(
    ("kind", "running", "backed_up", "meant"),
    [
        ("", "shop_db", "", "shop_db"),
        ("service", "", "shop_db", "shop_db"),
        ("", "shop_db db", "", "db"),
        ("", "shop_db db_main", "", "db"),
        ("", "shop_db blog_db", "db_main", "db"),
        ("stack", "shop_db", "", "db"),
        ("volume", "shop_db", "", "db"),
    ],
)
def test_restore_prefers_the_very_name(kind, running, backed_up, meant, monkeypatch):
    backups = [Mock(services={}), Mock(services=services(backed_up))]
    monkeypatch.setattr(RestoreOperation, "_backups", lambda _: iter(backups))
    request = RestoreRequest(kind, "db", "demo")
    operation = RestoreOperation(Mock(), host_with(running), Mock(), request, Mock())
    assert operation.with_full_name().request.name == meant


def test_move_takes_a_short_name_unless_it_is_ambiguous():
    def meant(names):
        return Move(Mock(), host_with(names), "db", "a", "demo", Mock()).with_full_name().subject

    assert (meant("shop_db"), meant("shop_db db")) == ("shop_db", "db")
    with pytest.raises(UsageError, match="blog_db, shop_db"):
        meant("shop_db blog_db")
