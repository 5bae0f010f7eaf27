"""The fields of a list of machines. No name, login or address may contain such a text."""

from __future__ import annotations

import json

import pytest

from nodeagent.core.errors import UsageError
from nodeagent.laptop.machines import machine_list
from tests.unit.users_text.texts import START, is_plain, texts

MACHINE = {"name": "server1", "user": "root", "host": "192.0.2.1", "address": "10.0.0.1"}
FORMATS = {
    "line": lambda name, user, host, address: f"{name} {user}@{host} {address} server\n",
    "csv": lambda name, user, host, address: f"name,ssh,address\n{name},{user}@{host},{address}\n",
    "json": lambda name, user, host, address: json.dumps(
        [{"name": name, "ssh": f"{user}@{host}", "private_ip": address}]
    ),
    "inventory": lambda name, user, host, address: (
        f"[servers]\n{name} ansible_user={user!r} ansible_host={host!r} private_ip={address!r}\n"
    ),
}


@pytest.mark.parametrize("field", MACHINE)
@pytest.mark.parametrize("form", FORMATS)
def test_a_field_is_refused_or_arrives_unchanged(form, field):
    assert machine_list.parse(FORMATS[form](**MACHINE))[0].ssh.endswith("192.0.2.1")
    for text in texts(field):
        is_syntax = form != "json" and ("\n" in text or "#" in text)  # another line, or a comment
        if is_syntax or is_plain(text):
            continue
        try:
            targets = machine_list.parse(FORMATS[form](**MACHINE | {field: text}))
        except UsageError:
            continue
        assert machine_list.parse(machine_list.dump(targets)) == targets
        words = [word for each in targets for word in (each.name, each.ssh, each.address)]
        found = [word for word in words if START in word]
        assert found, (text, targets)
        assert all(text in word for word in found), (text, targets)


@pytest.mark.parametrize("address", ["10.0.0", "10.0.0.1;", "{{ ip }}"])
@pytest.mark.parametrize("form", ["json", "inventory"])
def test_a_mistyped_private_address_is_not_replaced_by_the_login(form, address):
    with pytest.raises(UsageError):
        machine_list.parse(FORMATS[form](**MACHINE | {"address": address}))
