"""What is added to a command line, and the answers to the habits of Docker's users."""

import shlex
import time

import pytest

from nodeagent.commands.command_line import complete_command_line
from nodeagent.commands.parser import make_parser
from nodeagent.core.errors import UsageError
from tests.unit.commands.test_cluster_argument import DEMO, PROD, create, on_a_laptop

__all__ = ["on_a_laptop"]
NODE = "etc/nodeagent/spec.yaml"


def completed(line):
    words = shlex.split(line)
    return shlex.join(complete_command_line(make_parser(words), words))


def parsed(line):
    words = shlex.split(completed(line))
    return make_parser(words).parse_args(words)


@pytest.mark.parametrize(
    ("line", "whole"),
    [
        ("ps", "ps demo"),
        ("-v ps --json shop", "-v ps demo --json shop"),
        ("status --timeout 5m --wait", "status demo --timeout 5m --wait"),
        ("diagnose --no demo", "diagnose demo --no demo"),
        ("diagnose web", "diagnose demo web"),
        ("logs -fn 5 web", "logs demo -fn 5 web"),
        ("tunnel db --local 1 5432", "tunnel demo db --local 1 5432"),
        ("rollback shop --to 3", "rollback demo shop --to 3"),
        ("undeploy shop -y", "undeploy demo shop -y"),
        ("restart web db", "restart demo web db"),
        ("move db worker1", "move demo db worker1"),
        ("restore volume/data", "restore demo volume/data"),
        ("backup --download here", "backup demo --download here"),
        ("exec web", "exec demo web"),
        ("exec web sh", "exec demo web -- sh"),
        ("exec web -- ls -l", "exec demo web -- ls -l"),
        ("exec -itu root web ls --help", "exec demo -itu root web -- ls --help"),
        ("exec demo web --new git log -- file", "exec demo web --new -- git log -- file"),
    ],
)
def test_the_cluster_is_added_and_a_services_folder_is_none(line, whole):
    create(f"{DEMO} web/secrets.json shop/cluster.yaml db/Dockerfile volume/data/file")
    assert completed(line) == whole
    assert str(parsed(line).directory) == "demo"


@pytest.mark.parametrize(
    "line",
    [
        *("ps demo", "logs prod", "ps demo demo", "undeploy demo demo", "restart prod web"),
        *("undeploy prdo shop -y", "rollback prdo shop", "move prdo db worker1", "status prdo"),
        *("restore prdo db", "exec prdo web -- rm file", "tunnel prdo db 1", "backup prdo --now"),
        *("restart ../prdo web", "restart '' web", "restore ''", "restore --machines new.txt"),
        *("diagnose --facts file web", "diagnose --list", "backup a.backup", "backup --unpack d"),
        *("ps --help", "help ps", "undeploy", "push", "uninstall --yes", "run --spec file"),
    ],
)
def test_a_line_with_a_cluster_or_for_this_computer_stays_as_it_is(line, monkeypatch):
    create(f"{DEMO} {PROD}")
    monkeypatch.setenv("NODEAGENT_CLUSTER", "demo")
    assert completed(line) == line


@pytest.mark.parametrize("files", ["", f"{DEMO} {NODE}"], ids=["no-cluster", "node"])
@pytest.mark.parametrize("line", ["status --wait", "diagnose", "logs", "backup", "restore"])
def test_a_command_stays_on_this_machine(files, line):
    create(files)
    assert completed(line) == line


@pytest.mark.parametrize(
    ("files", "line", "said"),
    [
        (f"{DEMO} {PROD}", "status", "(demo, prod)"),
        (f"{DEMO} {PROD}", "undeploy shop", "(demo, prod)"),
        ("", "logs web", "no cluster directory here"),
        (f"{DEMO} {NODE}", "undeploy shop", "on a node"),
        (DEMO, "undeploy demo -y", "nodeagent undeploy demo STACK"),
        (DEMO, "move demo db", "nodeagent move demo db NODE"),
        (DEMO, "exec demo -- ls", "nodeagent exec demo SERVICE"),
        (DEMO, "run demo web sh", "nodeagent exec demo web --new -- sh"),
        (DEMO, "run --rm web ls -l", "nodeagent exec web --new -- ls -l"),
        (DEMO, "rm -f demo shop", "nodeagent undeploy demo shop\n"),
        (DEMO, "down -v", "nodeagent undeploy STACK --volumes"),
        (DEMO, "up -d", "nodeagent deploy"),
        (DEMO, "start web", "nodeagent deploy"),
        (DEMO, "stop -t 5 demo web db", "nodeagent deploy demo --scale=web=0 --scale=db=0"),
        (DEMO, "scale demo web=3", "nodeagent deploy demo --scale=web=3"),
        (DEMO, "build", "nodeagent deploy --build"),
        (DEMO, "pull", "nodeagent deploy --pull"),
    ],
)
def test_the_error_says_what_to_type(files, line, said):
    create(files)
    with pytest.raises(UsageError) as raised:
        completed(line)
    assert said in str(raised.value)


@pytest.mark.parametrize(
    ("line", "name", "value"),
    [
        ("undeploy shop -y", "yes", True),
        ("undeploy shop -v", "volumes", False),
        ("logs web --tail 5", "lines", 5),
        ("logs web --tail=all", "lines", 999_999_999),
        ("restart web --timeout 1h30m", "timeout", 5400),
        ("push demo --timeout 5m", "timeout", 300),
        ("status --timeout 0.5", "timeout", 0.5),
    ],
)
def test_an_option_works_as_in_docker(line, name, value):
    create(DEMO)
    assert getattr(parsed(line), name) == value


@pytest.mark.parametrize(("line", "is_said"), [("undeploy shop", True), ("undeploy demo a", False)])
def test_a_change_names_the_cluster_that_was_found(line, is_said, capsys):
    create(DEMO)
    completed(line)
    assert ("cluster demo" in capsys.readouterr().err) == is_said


def test_since_takes_seconds():
    assert parsed("logs --since 30s").since == pytest.approx(time.time() - 30, abs=20)


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("restart web -y", "leave it out"),
        ("exec -d web sh", "leave it out"),
        ("exec -e TOKEN web sh", "write NAME=VALUE"),
        ("restart web --timeout 0s", "a duration such as"),
    ],
)
def test_another_option_is_explained(line, said, capsys):
    create(DEMO)
    with pytest.raises(SystemExit):
        parsed(line)
    assert said in capsys.readouterr().err
