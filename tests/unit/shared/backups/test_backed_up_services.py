"""Which services count as vanished, through backups, removals and locks."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from nodeagent.agent.features.cluster_backups.backup_job import BackupJob
from nodeagent.core import paths
from nodeagent.machine.swarm.services import STACK_LABEL, SwarmService
from nodeagent.shared.backups import backed_up_services, backup_names
from nodeagent.shared.backups.backed_up_services import BackedUpServices
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.volumes.locks import Claim, DataLock
from tests.unit.clusters.native import ready_cluster

SHOP = {"shop_db", "shop_mail", "shop_web"}


class Swarm:
    def __init__(self, *names):
        self.server = ready_cluster().machines["server11"]
        self.host, self.keys = self.server.host, KvKeys(self.server.spec.key_prefix)
        self.names = set(names)
        vars(self.server.engine).update(swarm_services=self.services)

    def services(self):
        labels = {name: {STACK_LABEL: name.rpartition("_")[0]} for name in self.names}
        return [SwarmService({"Spec": {"Name": name, "Labels": labels[name]}}) for name in labels]

    def back_up(self, name):
        backed_up_services.add_backup(self.host, self.keys, name, self.services())

    def vanished(self):
        found = backed_up_services.read(self.host.consul, self.keys).vanished(self.names)
        return {backup: set(stacks) for backup, stacks in found.items()}


@pytest.mark.parametrize(
    ("recorded", "missing", "is_many"),
    [(2, 2, False), (3, 3, True), (6, 3, True), (7, 3, False), (100, 49, False), (100, 50, True)],
)
def test_how_many_are_many(recorded, missing, is_many):
    names = [f"s{number}" for number in range(recorded)]
    record = BackedUpServices({"backup": dict.fromkeys(names, "")})
    assert bool(record.vanished(names[missing:])) == is_many


def test_later_backups_and_new_services_do_not_hide_a_loss():
    swarm = Swarm(*SHOP, "proxy")
    swarm.back_up("first")
    swarm.names = {"proxy", *(f"new{number}" for number in range(9))}
    swarm.back_up("second")
    swarm.back_up("third")
    assert swarm.vanished() == {"first": SHOP}
    swarm.names |= SHOP
    swarm.back_up("fourth")
    assert list(backed_up_services.read(swarm.host.consul, swarm.keys).by_backup) == ["fourth"]


def test_single_removals_between_backups_do_not_add_up():
    swarm = Swarm(*SHOP)
    for name in sorted(SHOP):
        swarm.back_up(name)
        swarm.names.remove(name)
    assert swarm.vanished() == {}


def test_a_backup_does_not_record_what_a_command_is_about_to_remove():
    swarm = Swarm(*SHOP)
    swarm.back_up("first")
    claim = Claim("undeploy shop", "anna", ("shop",))
    with DataLock(swarm.host.consul, swarm.keys, swarm.host.clock, claim).held(print):
        backed_up_services.forget(swarm.host.consul, swarm.keys, lambda _, stack: stack == "shop")
        swarm.back_up("second")
        swarm.names = set()
    assert swarm.vanished() == {}


def test_a_backup_does_not_record_what_was_removed_while_it_was_written():
    swarm = Swarm(*SHOP)
    in_backup, swarm.names = swarm.services(), set()
    backed_up_services.add_backup(swarm.host, swarm.keys, "first", in_backup)
    assert swarm.vanished() == {}


@pytest.mark.parametrize("has_vanished", [True, False])
def test_the_backup_of_vanished_services_does_not_expire(has_vanished):
    swarm = Swarm(*SHOP)
    now = swarm.host.clock.now()
    names = [backup_names.file_name("demo", now + second, "ab" * 32) for second in range(9)]
    for name in names:
        swarm.server.files.write(paths.BACKUPS / name, "", 0o600)
        swarm.back_up(name)
        swarm.names = set() if has_vanished else SHOP
    BackupJob(swarm.server.spec, swarm.host, Mock(size=lambda _: 1)).replicate()
    assert (names[0] in swarm.server.files.names(paths.BACKUPS)) == has_vanished


def test_a_damaged_record_is_empty():
    assert BackedUpServices.parse('{"by_backup": {"a": 1}}') == BackedUpServices()
