"""Each format of a list gives its machines, and an ambiguous list gives the cause."""

from __future__ import annotations

import json

import pytest

from nodeagent.core.errors import UsageError
from nodeagent.laptop.machines import machine_list


def read(text: str) -> str:
    """Return the machines as `NAME LOGIN ADDRESS ROLE; …`."""
    rows = machine_list.dump(machine_list.parse_lines(text)).splitlines()[1:]
    return "; ".join(" ".join(row.split()) for row in rows)


def aligned(*rows: str) -> str:
    """Return a table as doctl and hcloud print it, from rows with `|` between their cells."""
    table = [row.split("|") for row in rows]
    widths = [max(map(len, column)) + 3 for column in zip(*table, strict=True)]
    return "\n".join("".join(map(str.ljust, row, widths)) for row in table)


def droplet(name: str, public: str, private: str, *tags: str) -> dict[str, object]:
    v4 = [
        {"ip_address": private, "netmask": "255.255.0.0", "gateway": "10.0.0.254"},
        {"ip_address": public, "netmask": "255.255.255.0", "gateway": "192.0.2.254"},
    ]
    networks = {"v4": v4, "v6": [{"ip_address": "2001:db8::1"}]} if public else {}
    return {"id": 7, "name": name, "image": {"name": "12 x64"}, "networks": networks, "tags": tags}


def hetzner(name: str, public: str, private: str, role: str) -> dict[str, object]:
    ipv4 = {"ip": public, "dns_ptr": "static.example.org", "blocked": False}
    return {
        "name": name,
        "public_net": {"ipv4": ipv4, "ipv6": {"ip": "2001:db8::/64"}, "floating_ips": [4]},
        "private_net": [{"network": 9, "ip": private, "alias_ips": ["10.0.0.99"]}],
        "server_type": {"name": "cx22"},
        "labels": {"role": role},
    }


def outputs(**values: object) -> str:
    return json.dumps({name: {"sensitive": False, "value": each} for name, each in values.items()})


DOCTL = aligned(
    "ID|Name|Public IPv4|Private IPv4|Public IPv6|Memory|Image|VPC UUID|Status|Tags|Volumes",
    "401234567|a|192.0.2.1|10.0.0.1||1024|Ubuntu 24.04 (LTS) x64|5a-4b|active|demo,manager|",
    "401234568|b|192.0.2.2|10.0.0.2|2001:db8::2|1024|Debian 12 server||active||",
)
HCLOUD = aligned(
    "ID|NAME|STATUS|IPV4|IPV6|PRIVATE NET|DATACENTER|AGE|LABELS",
    "5123456|a|running|192.0.2.1|2001:db8:1::/64|10.0.0.1 (lan)|fsn1-dc14|3d|env=x, role=server",
    "5123457|b|running|192.0.2.2|-|10.0.0.2 (lan)|fsn1-dc14|3d|-",
)
A_AND_B = "a 192.0.2.1 10.0.0.1 server; b 192.0.2.2 10.0.0.2 worker"
SAME_MACHINES = {
    "doctl": DOCTL,
    "doctl-without-header": DOCTL.partition("\n")[2],
    "doctl-twice": "\n".join(DOCTL.splitlines()[index] for index in (0, 1, 0, 2)),
    "doctl-json": json.dumps(
        [droplet("a", "192.0.2.1", "10.0.0.1", "manager"), droplet("b", "192.0.2.2", "10.0.0.2")]
    ),
    "hcloud": HCLOUD,
    "hcloud-without-header": HCLOUD.partition("\n")[2],
    "hcloud-api": json.dumps(
        {
            "servers": [
                hetzner("a", "192.0.2.1", "10.0.0.1", "manager"),
                hetzner("b", "192.0.2.2", "10.0.0.2", "web"),
            ]
        }
    ),
    "sheet": "sep=;\nOur machines;;;;\n;;;;\nRole;Notes;Private IP;Public IP;Host name\n"
    'Manager;"rack #3;\nold";10.0.0.1;192.0.2.1;a\n;;;;\nworker;rack #4;10.0.0.2;192.0.2.2;b\n',
    "sheet-with-numbers": "#,Name,IP,Gateway,Intern,Cluster,Rolle\n"
    "1,a,192.0.2.1,10.0.0.9,10.0.0.1/24,demo,server\n2,b,192.0.2.2,,10.0.0.2/24,demo,worker",
    "tabs": "name\tnote\tip\tip 2\trole\na\t\t10.0.0.1\t192.0.2.1\tserver\n"
    "b\tnew one\t192.0.2.2\t10.0.0.2\t",
    "markdown": "| Name | IP | LAN | Role |\n|---|---|---|---|\n"
    "| a | 192.0.2.1 | 10.0.0.1 | server |\n| b | 192.0.2.2 | 10.0.0.2 | worker |",
    "pasted": "\ufeff```\r\na\u00a0192.0.2.1 10.0.0.1 \x1b[32mmanager\x1b[0m\r\n"
    "b worker 192.0.2.2 10.0.0.2\r\n```",
    "ini": "; ours\n[all]\na ansible_host=192.0.2.1 private_ip=10.0.0.1 ntp=192.0.2.99 # first\n"
    "b ansible_ssh_host='192.0.2.2' ip=10.0.0.2 motd={{ some text }}\n[swarm_managers]\na\n"
    "[webservers]\nb\n[all:vars]\nserver_ip = 192.0.2.1\nprivate_network=10.0.0.0/16",
    "yaml": "---\nall:\n  vars: &shared\n    secret: !vault x\n  children:\n    managers:\n"
    "      hosts:\n        a: {<<: *shared, ansible_host: 192.0.2.1, internal_ip: 10.0.0.1}\n"
    "    workers:\n      hosts:\n        b:\n          ansible_host: 192.0.2.2\n"
    "          private_ipv4: 10.0.0.2\n",
    "ansible-inventory": json.dumps(
        {
            "_meta": {
                "hostvars": {
                    "a": {"ansible_host": {"__ansible_unsafe": "192.0.2.1"}, "ip": "10.0.0.1"},
                    "b": {"ansible_host": "192.0.2.2", "private_ip": "10.0.0.2"},
                }
            },
            "all": {"children": ["ungrouped", "servers"]},
            "servers": {"hosts": ["a"]},
        }
    ),
    "terraform-maps": 'Apply complete!\n\nOutputs:\n\nlb_ip = "192.0.2.80"\ntoken = <sensitive>\n'
    'leader_ip = "192.0.2.1"\nprivate_ips = tomap({\n  "a" = "10.0.0.1"\n  "b" = "10.0.0.2"\n})\n'
    'server_ips = {\n  "a" = "192.0.2.1"\n  "b" = "192.0.2.2"\n}\nvpc = "10.0.0.0/16"\n',
    "terraform-one-output": 'tolist([\n  {\n    "name" = "a"\n    "ip" = "192.0.2.1"\n'
    '    "private_ip" = "10.0.0.1"\n    "role" = "manager"\n  },\n'
    '  { name = "b", ip = "192.0.2.2", private_ip = "10.0.0.2", role = null },\n])',
    "terraform-objects": outputs(
        database={"host": "192.0.2.50", "port": 5432},
        servers={"a": {"ipv4_address": "192.0.2.1", "ipv4_address_private": "10.0.0.1"}},
        workers=[{"name": "b", "public_ip": "192.0.2.2", "private_ip": "10.0.0.2"}],
    ),
    "terraform-lists": outputs(
        names=["a", "b"],
        public_ips=["192.0.2.1", "192.0.2.2"],
        private_ips=["10.0.0.1", "10.0.0.2"],
        roles=["manager", "worker"],
        name_servers=["192.0.2.53"],
    ),
    "terraform-text": "machines = <<EOT\na 192.0.2.1 10.0.0.1 server\nb 192.0.2.2 10.0.0.2\n\nEOT",
    "terraform-text-as-json": json.dumps("a 192.0.2.1 10.0.0.1 server\nb 192.0.2.2 10.0.0.2\n"),
}


@pytest.mark.parametrize("case", SAME_MACHINES)
def test_every_format_gives_the_same_machines(case: str) -> None:
    assert read(SAME_MACHINES[case]) == A_AND_B


RESULTS = {
    "hcloud-columns-without-header": (
        aligned(
            "server1|192.0.2.1|10.0.0.1 (net)", "web|192.0.2.2|10.0.0.2 (my net)", "db|192.0.2.3|-"
        ),
        "server1 192.0.2.1 10.0.0.1 server; web 192.0.2.2 10.0.0.2 worker; "
        "db 192.0.2.3 192.0.2.3 worker",
    ),
    "ansible-ini": (
        "[managers]\nmanager1 ansible_host=192.0.2.11 ansible_user=ubuntu\n[workers]\n"
        "worker1 ansible_host=192.0.2.21 ansible_user=ubuntu\n"
        "[swarm:children]\nmanagers\nworkers\n",
        "manager1 ubuntu@192.0.2.11 192.0.2.11 server; worker1 ubuntu@192.0.2.21 192.0.2.21 worker",
    ),
    "ansible-lines": (
        "server1 ansible_host=192.0.2.11 ansible_user=ubuntu ansible_port=22\n",
        "server1 ubuntu@192.0.2.11:22 192.0.2.11 server",
    ),
    "capitals": (
        "Server1 192.0.2.11\nserver2 192.0.2.12\nSERVER3 192.0.2.13\n",
        "Server1 192.0.2.11 192.0.2.11 server; server2 192.0.2.12 192.0.2.12 server; "
        "SERVER3 192.0.2.13 192.0.2.13 server",
    ),
    "doctl-id": (
        "401234567    server1    192.0.2.11\n401234568    server2    192.0.2.12\n",
        "server1 192.0.2.11 192.0.2.11 server; server2 192.0.2.12 192.0.2.12 server",
    ),
    "fqdn-names": (
        "server1.example.org   192.0.2.11\nnode1.example.org 192.0.2.12\n",
        "server1 192.0.2.11 192.0.2.11 server; node1 192.0.2.12 192.0.2.12 worker",
    ),
    "port": ("server1 192.0.2.11:2222\n", "server1 192.0.2.11:2222 192.0.2.11 server"),
    "role-column": (
        "vps1 192.0.2.11 server\nvps2 192.0.2.12 server\nvps3 192.0.2.13 worker\n",
        "vps1 192.0.2.11 192.0.2.11 server; vps2 192.0.2.12 192.0.2.12 server; "
        "vps3 192.0.2.13 192.0.2.13 worker",
    ),
    "ssh-alias": ("a manager 10.0.0.1", "a manager 10.0.0.1 worker"),
    "ssh-alias-and-role": ("a worker 10.0.0.1 server", "a worker 10.0.0.1 server"),
    "ssh-alias-under-a-title": ("name whatever\na b", "a b b worker"),
    "two-public-in-order": ("a 192.0.2.1 192.0.2.2", "a 192.0.2.1 192.0.2.2 worker"),
    "two-public-under-a-header": (
        "host;ip;x\na;192.0.2.1;192.0.2.2",
        "a 192.0.2.1 192.0.2.2 worker",
    ),
    "only-a-login": ("me@a.example.org:22", "a me@a.example.org:22 a.example.org worker"),
    "forwarded-ports": (
        "a h:2201 10.0.0.1\nb h:2202",
        "a h:2201 10.0.0.1 worker; b h:2202 h worker",
    ),
    "user-and-port-columns": (
        "Port,User,IP,Name\n2222,me,2001:db8::1,a",
        "a me@[2001:db8::1]:2222 2001:db8::1 worker",
    ),
    "etc-hosts": (
        "127.0.0.1 localhost\n::1 localhost ip6-localhost\nff02::1 ip6-allnodes\n"
        "192.0.2.1\tserver1.example.org server1",
        "server1 192.0.2.1 192.0.2.1 server",
    ),
    "ranges": (
        "n[09:11:2]-[a:a]:2222",
        "n09-a n09-a:2222 n09-a worker; n11-a n11-a:2222 n11-a worker",
    ),
    "nearest-variable": (
        "[z:children]\nlow\n[low]\na_1\nb ansible_user=own\n[low:vars]\nansible_user=near\n"
        "[z:vars]\nansible_user=far\n[all:vars]\nansible_user=all\nansible_port=23",
        "a-1 near@a_1:23 a_1 worker; b own@b:23 b worker",
    ),
    "addresses-in-groups": (
        "[managers:children]\nfirst\n[first]\n192.0.2.1",
        "ip-192-0-2-1 192.0.2.1 192.0.2.1 server",
    ),
    "lists-of-addresses": (
        outputs(
            manager_ips=["192.0.2.1"], managers_private_ips=["10.0.0.1"], worker_2_ip="10.0.0.2"
        ),
        "worker-2 10.0.0.2 10.0.0.2 worker; ip-192-0-2-1 192.0.2.1 10.0.0.1 server",
    ),
    "a-map-in-yaml": ("server1: 192.0.2.1", "server1 192.0.2.1 192.0.2.1 server"),
}


@pytest.mark.parametrize("case", RESULTS)
def test_the_machines_in_each_kind_of_list_are_read(case: str) -> None:
    text, expected = RESULTS[case]
    assert read(text) == expected


@pytest.mark.parametrize(
    ("text", "roles"),
    [
        ("server1 a\nmanager1 b", "server worker"),
        ("server1 192.0.2.1 manager\nserver2 192.0.2.2", "server unclear"),
        ("[managers]\na\n[webservers]\nwebserver1\n[db_master]\nc", "server worker worker"),
        ("[managers]\na\n[workers]\na\nserver2", "server worker"),
        ("[managers]\na\n[servers]\na\nb", "server unclear"),
        ("[servers]\na\nb\n[workers]\nb", "server unclear"),
        ("[servers]\na\nworker1", "server unclear"),
        ("[docker_servers]\na", "worker"),
        ("[swarm_servers]\na\n[swarm_workers]\nb", "server worker"),
        ("[managers]\na ansible_host=x\n[db]\na ansible_host=x", "server"),
        ("a swarm_role=manager\nb role=web", "server worker"),
        (outputs(servers={"a": "192.0.2.1"}), "worker"),
    ],
)
def test_only_a_clear_statement_makes_a_server(text: str, roles: str) -> None:
    assert [row.split()[-1] for row in read(text).split("; ")] == roles.split()


ALIASES = "a0: &a0 [x, x]\n" + "".join(f"a{n + 1}: &a{n + 1} [*a{n}, *a{n}]\n" for n in range(40))
CAUSES = {
    "addresses-only": ("192.0.2.11\n192.0.2.12\n192.0.2.13\n", "line 1 .*192.0.2.11 has no name"),
    "same-address": (
        "server1 192.0.2.11\nserver2 192.0.2.11\n",
        "line 2 .*server1 and server2 are the same machine",
    ),
    "webserver": (
        "manager1 192.0.2.11\nmanager2 192.0.2.12\nmanager3 192.0.2.13\nwebserver1 192.0.2.21\n"
        "observer 192.0.2.22\n",
        "whether webserver1, observer should .* --servers manager1,manager2,manager3",
    ),
    "same-private-address": ("a x 10.0.0.1\nb y 10.0.0.1", "line 2 .*both have 10.0.0.1"),
    "mistyped-address": ("a 192.0.2.311", "line 1 .*from 0 to 255"),
    "mistyped-private-address": ("name,private ip,ip\na,10.0.0,192.0.2.1", "line 2 .*0 to 255"),
    "wrong-port": ("a 192.0.2.1:99999", "a port from 1 to 65535"),
    "a-user-as-third-word": ("a 192.0.2.1 ubuntu", "write ubuntu@192.0.2.1"),
    "a-port-as-third-word": ("a 192.0.2.1 2222", "write 192.0.2.1:2222"),
    "two-public": ("ip,ip,name\n192.0.2.1,192.0.2.2,a", "line 2 .*not clear where to log in"),
    "two-private": (HCLOUD.replace("(lan)", "(lan), 10.1.0.1 (b)"), "both 10.0.0.1 and 10.1.0.1"),
    "unknown-role": ("name,ip,role\na,192.0.2.1,sever", "line 2 .*'sever' is not a role"),
    "an-option-as-user": ("a ansible_user=-oX", "'-oX' is not a user name"),
    "no-address-yet": (
        json.dumps([droplet("a", "192.0.2.1", "10.0.0.1"), droplet("b", "", "")]),
        "b has no address",
    ),
    "jinja": ("[x]\na ansible_host={{ b }}", "line 2 .*'ansible_host' of 'a' is a template"),
    "jinja-private": ("a private_ip='{{ b }}'", "'private_ip' of 'a' is a template"),
    "jinja-in-yaml": ("x:\n  hosts:\n    a:\n      ansible_host: {{ b }}", "line 4 .*template"),
    "not-ssh": ("a ansible_connection=winrm", "connection 'winrm', and nodeagent needs SSH"),
    "plugin": ("plugin: hetzner.hcloud.hcloud", "ansible-inventory -i FILE --list"),
    "open-quote": ("a ansible_user='me", "line 1 .*not closed"),
    "groups-in-a-circle": ("[a:children]\nb\n[b:children]\na", "contains itself"),
    "mistyped-key": ("x:\n  hosts:\n    a:\n  var:\n    b: c", "the key 'var'"),
    "yaml-syntax": ("x:\n\thosts:", "line 2 .*not tabs"),
    "name-twice-in-json": ('{"a": "192.0.2.1", "a": "192.0.2.2"}', "'a' is given twice"),
    "name-twice-in-yaml": ("a: 192.0.2.1\na: 192.0.2.2", "line 2 .*given twice"),
    "two-addresses-in-an-inventory": (
        "[a]\nserver1 ansible_host=192.0.2.1\n[b]\nserver1 ansible_ssh_host=192.0.2.2",
        "line 4 .*'server1' is listed with both '192.0.2.1' and '192.0.2.2'",
    ),
    "two-addresses-in-yaml": (
        "a: {hosts: {s: {ansible_host: x}}}\nb: {hosts: {s: {ansible_host: y}}}",
        "'s' is listed with both 'x' and 'y'",
    ),
    "two-ports-in-an-inventory": ("[a]\ns:2201\ns:2202", "both '2201' and '2202'"),
    "two-private-in-an-inventory": ("s private_ip=10.0.0.1\ns private_ip=10.0.0.2", "with both"),
    "half-the-json": ('[\n{"name": "a",', "line 2 .*the end of the file"),
    "sensitive": ("machines = <sensitive>", "only with -json"),
    "workbook": ("PK\x03\x04", "save it as CSV"),
    "huge-range": ("n[0:999999999]", "more than 2000 machines"),
    "huge-ranges": ("n" + "[1:99]" * 9, "more than 2000 machines"),
    "yaml-aliases": (ALIASES, "aliases written out"),
    "yaml-alias-in-itself": ("a: &a [*a]", "aliases written out"),
    "deep-json": ("[" * 5000, "more than 50 levels"),
    "long-line": ("a " * 9000, "line 1 .*over 10000 characters"),
}


@pytest.mark.parametrize("case", CAUSES)
def test_a_list_that_cannot_be_read_has_its_cause_named(case: str) -> None:
    text, cause = CAUSES[case]
    with pytest.raises(UsageError, match=cause):
        machine_list.check_roles(machine_list.parse_lines(text))


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("a ansible_ssh_private_key_file=~/k\nb ansible_private_key_file=~/k", "ssh-add"),
        ("[x]\na\n[x:vars]\nansible_ssh_common_args='-J hunter2'", "~/.ssh/config"),
        ("a ansible_password=hunter2", "log in with a key"),
        (outputs(lb_ip="192.0.2.9", ips={"a": "192.0.2.1"}), "'lb_ip' is left out"),
    ],
)
def test_unused_parts_of_a_list_get_one_warning(
    text: str, advice: str, caplog: pytest.LogCaptureFixture
) -> None:
    machine_list.parse_lines(text)
    [warning] = caplog.messages
    assert advice in warning
    assert "hunter2" not in warning
