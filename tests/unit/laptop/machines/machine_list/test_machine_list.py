"""Lists of machines, as people and doctl write them."""

from __future__ import annotations

import re

import pytest

from nodeagent.core.errors import UsageError
from nodeagent.laptop.directory.directory import MACHINES_HEADER
from nodeagent.laptop.machines import machine_list
from nodeagent.laptop.machines.machine_list import Target


def test_a_list_as_doctl_prints_it_is_read() -> None:
    text = "server1    203.0.113.5    10.116.0.5\nworker1    203.0.113.2    10.116.0.2\n"
    assert machine_list.parse(text) == (
        Target("server1", "203.0.113.5", "10.116.0.5", "server"),
        Target("worker1", "203.0.113.2", "10.116.0.2", "worker"),
    )


@pytest.mark.parametrize(
    "text",
    [
        pytest.param(
            "Name       Public IPv4    Private IPv4\nserver1    203.0.113.5    10.116.0.5\n",
            id="doctl-with-its-title",
        ),
        pytest.param("name,login,address\r\nserver1,203.0.113.5,10.116.0.5\r\n", id="a-sheet"),
        pytest.param('"Host";"IP";"IP 2"\n"server1";"203.0.113.5";"10.116.0.5"\n', id="quoted"),
        pytest.param("server1, 203.0.113.5, 10.116.0.5,\n", id="commas-by-hand"),
    ],
)
def test_a_list_copied_from_a_table_is_read(text: str) -> None:
    assert machine_list.parse(text) == (Target("server1", "203.0.113.5", "10.116.0.5", "server"),)


def test_a_machine_can_have_the_name_of_a_column() -> None:
    [host] = machine_list.parse("host 203.0.113.5\n", ["host"])
    assert host.name == "host"


def test_a_list_written_by_hand_is_read() -> None:
    text = "# mine\n\nserver-1 admin@192.0.2.1 # the old one\nbig 192.0.2.2\n"
    assert machine_list.parse(text) == (
        Target("server-1", "admin@192.0.2.1", "192.0.2.1", "server"),
        Target("big", "192.0.2.2", "192.0.2.2", "worker"),
    )
    assert [target.role for target in machine_list.parse(text, ["big"])] == ["worker", "server"]


@pytest.mark.parametrize(
    ("text", "servers", "expected"),
    [
        pytest.param("", (), "the list of machines is empty", id="nothing"),
        pytest.param(
            "server1\n", (), "line 1 of the list: server1 has no address", id="not-there-yet"
        ),
        pytest.param("server1 a b c\n", (), "'b' is not an address of server1", id="too-many"),
        pytest.param("server_1 a\n", (), "'server_1' is not a host name", id="no-name"),
        pytest.param("server1 a\nserver1 b\n", (), "two machines are called server1", id="twice"),
        pytest.param("one a\ntwo b\n", (), "0 of these machines would be servers", id="no-server"),
        pytest.param("one a worker\n", (), "0 of these machines", id="one-with-the-role-worker"),
        pytest.param("worker4 a\n", (), "0 of these machines", id="one-called-worker"),
        pytest.param("one a\n", ("two",), "the list has no 'two'", id="not-in-the-list"),
    ],
)
def test_each_mistake_in_a_list_has_its_message(
    text: str, servers: tuple[str, ...], expected: str
) -> None:
    with pytest.raises(UsageError, match=expected):
        machine_list.parse(text, servers)


@pytest.mark.parametrize(
    ("names", "servers"),
    [("web1 web2 db1", "web1,web2,db1"), ("web1 db1", "web1"), ("worker1 a b c d", "a,b,c")],
)
def test_a_list_without_servers_suggests_an_option_that_works(names: str, servers: str) -> None:
    text = "".join(f"{name} 192.0.2.{n}\n" for n, name in enumerate(names.split(), 1))
    with pytest.raises(UsageError, match=f"such as --servers {servers}$"):
        machine_list.parse(text)
    assert machine_list.parse(text, servers.split(","))


@pytest.mark.parametrize("address", ["192.0.2.1", "a-b.example.com", "me@web_1", "2001:db8::1"])
def test_each_form_of_ssh_address_is_read(address: str) -> None:
    assert machine_list.parse(f"server1 {address}")[0].ssh == address


@pytest.mark.parametrize(
    "address",
    [
        "$(id)",
        "`id`",
        "1.2.3.4;id",
        "-oProxyCommand=id",
        "-oX@a",
        "me@-a",
        "a|b",
        "a,b",
        "a\x1bb",
        "é",
    ],
)
def test_an_invalid_address_is_refused(address: str) -> None:
    """Neither to log in nor in the cluster's network."""
    for line in (f"server1 {address}", f"server1 192.0.2.1 {address}"):
        with pytest.raises(UsageError, match=r"line 2 of the list: .* is not an address") as caught:
            machine_list.parse(f"# mine\n{line}\n")
        assert str(caught.value).isprintable()


@pytest.mark.parametrize(
    ("first", "roles"), [("worker1", "worker server server"), ("server1", "server worker worker")]
)
def test_managers_are_servers_in_a_list_that_has_no_other(first: str, roles: str) -> None:
    text = f"{first} 192.0.2.1\nmanager1 192.0.2.2\nswarm-manager-2 192.0.2.3\n"
    assert [target.role for target in machine_list.parse(text)] == roles.split()


@pytest.mark.parametrize(
    ("count", "servers", "roles"),
    [
        (1, [], "server"),
        (2, [], "server worker"),
        (4, [], "server server server worker"),
        (3, ["192.0.2.3"], "worker worker server"),
    ],
)
def test_the_roles_of_logins(count: int, servers: list[str], roles: str) -> None:
    logins = ["root@192.0.2.1", "me@vps.example.com:2222", "192.0.2.3", "alias"][:count]
    targets = machine_list.from_logins(logins, servers, ())
    assert [(each.ssh, each.role) for each in targets] == list(
        zip(logins, roles.split(), strict=True)
    )


def test_logins_beside_a_directorys_list_keep_their_lines_or_are_workers() -> None:
    listed = machine_list.parse("server1 192.0.2.1 10.0.0.1")
    new, known = machine_list.from_logins(["192.0.2.2", "root@192.0.2.1"], (), listed)
    assert (new.role, known) == ("worker", listed[0])


@pytest.mark.parametrize("text", ["vps 192.0.2.1", "webserver1 192.0.2.1", "root@192.0.2.1"])
def test_the_only_machine_of_a_new_cluster_is_its_server(text: str) -> None:
    assert [target.role for target in machine_list.parse(text)] == ["server"]


def test_the_advice_for_masters_names_them() -> None:
    text = "master1 192.0.2.1\ndb-manager-2 192.0.2.2\nworker1 192.0.2.3\n"
    with pytest.raises(UsageError, match=r"^0 of these") as caught:
        machine_list.parse(text)
    [servers] = re.findall(r"--servers ([\w,-]+\w)", str(caught.value))
    targets = machine_list.parse(text, servers.split(","))
    assert [target.role for target in targets] == ["server", "server", "worker"]


@pytest.mark.parametrize(
    "text",
    [
        pytest.param("a 192.0.2.1 server\nb 192.0.2.2 worker", id="column"),
        pytest.param("name,ip,role\na,192.0.2.1,web\nb,192.0.2.2,db", id="other-roles"),
        pytest.param("[managers]\na.example.org\n[workers]\nb.example.org", id="groups"),
    ],
)
@pytest.mark.parametrize("server", ["B", "b.example.org"])
def test_the_option_wins_over_the_list(text: str, server: str) -> None:
    assert [target.role for target in machine_list.parse(text, [server])] == ["worker", "server"]


def test_servers_can_be_named_by_address() -> None:
    assert machine_list.parse("192.0.2.1\n192.0.2.2\n", ["192.0.2.2"]) == (
        Target("ip-192-0-2-1", "192.0.2.1", "192.0.2.1", "worker"),
        Target("ip-192-0-2-2", "192.0.2.2", "192.0.2.2", "server"),
    )
    with pytest.raises(UsageError, match=r"several machines at 192\.0\.2\.1"):
        machine_list.parse("a 192.0.2.1:2201\nb 192.0.2.1:2202\n", ["192.0.2.1"])


@pytest.mark.parametrize(("count", "start"), [(0, ""), (2, "2 s"), (3, ""), (4, "4 s")])
def test_an_even_number_of_servers_gets_a_warning(count: int, start: str) -> None:
    targets = [Target(f"a{n}", "h", "h", "server" if n < count else "worker") for n in range(5)]
    assert machine_list.role_warning(targets)[:3] == start


DUMPED = (
    Target("host", "host", "host", "server"),
    Target("server9", "ubuntu@192.0.2.9:2222", "203.0.113.9", "worker"),
    Target("401234567", "10.0.0.3", "192.0.2.3", "server"),
    Target("manager", "worker", "worker", "worker"),
    Target("Six", "[2001:db8::1]:22", "2001:db8::1", "worker"),
    Target("webserver", "a.example.org", "10.0.0.6", "worker", is_role_unclear=True),
)


@pytest.mark.parametrize("targets", [DUMPED, *((target,) for target in DUMPED)])
def test_a_dump_is_read_back(targets: tuple[Target, ...]) -> None:
    assert machine_list.parse_lines(MACHINES_HEADER + machine_list.dump(targets)) == targets


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("worker3 192.0.2.23", "worker3 192.0.2.23 192.0.2.23 worker"),
        ("worker3  192.0.2.23", "worker3 192.0.2.23 192.0.2.23 worker"),
        ("server2 192.0.2.23", "server2 192.0.2.23 192.0.2.23 server"),
        ("observer 192.0.2.23 # new", "observer 192.0.2.23 192.0.2.23 worker"),
        ("vps 192.0.2.23 manager", "vps 192.0.2.23 192.0.2.23 server"),
        ("vps      192.0.2.23  server", "vps 192.0.2.23 192.0.2.23 server"),
        ("vps me@192.0.2.23 10.0.0.3", "vps me@192.0.2.23 10.0.0.3 worker"),
        ("vps      me@192.0.2.23:2222  10.0.0.3  server", "vps me@192.0.2.23:2222 10.0.0.3 server"),
    ],
)
def test_lines_can_be_added_to_a_dump(line: str, expected: str) -> None:
    first = Target("server1", "192.0.2.11", "10.0.0.1", "server")
    targets = machine_list.parse_lines(machine_list.dump([first]) + line)
    assert targets[0] == first
    assert machine_list.dump(targets[1:]).split()[4:] == expected.split()
