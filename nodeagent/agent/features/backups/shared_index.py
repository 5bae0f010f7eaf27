"""Reads and writes the cluster's list of backups in Consul.

Workers read the list, and an error may quote a password, as the output of `backups.before` and
`backups.send` often does. So the list says only what has failed and when. The errors themselves are
redacted, and stored under a key that only servers can read.
"""

from __future__ import annotations

from dataclasses import replace

from nodeagent.core import json_records
from nodeagent.core.redaction import Redactor
from nodeagent.machine.model import ABSENT, Entry, Op
from nodeagent.machine.protocols import Host
from nodeagent.shared.records.backup_records import BEFORE_COMMAND, BackupFailure, BackupIndex
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec.spec import NodeSpec

WITHHELD = "it has failed; to see why, run sudo nodeagent backup on a server"
MAX_ERROR_LENGTH = 300  # characters
SEND_COMMAND = "backups.send"  # these are keys of `BackupIndex.failures`
STORE_COMMAND = "the copy to the storage"  # where `backups.send` is another command
COMMANDS = (SEND_COMMAND, BEFORE_COMMAND, STORE_COMMAND)


def read(spec: NodeSpec, host: Host) -> BackupIndex:
    """Return the list: on a server with the errors, and on a worker with WITHHELD for each."""
    keys = KvKeys(spec.key_prefix)
    index = BackupIndex.parse(_get(host, keys.backup_index).value)
    if not spec.is_server or not index.failures:
        return without_errors(index)
    saved = BackupIndex.parse(_get(host, keys.backup_errors).value).failures
    failures = {}
    for name, failure in index.failures.items():
        is_saved = name in saved and saved[name].at == failure.at
        failures[name] = saved[name] if is_saved else _redacted(failure)
    return replace(index, failures=failures)


def write(spec: NodeSpec, host: Host, index: BackupIndex, *, if_at: int | None = None) -> None:
    """Store the list; with `if_at`, only if that is still the modify index of its key."""
    keys = KvKeys(spec.key_prefix)
    for_workers = json_records.dump(without_errors(index))
    write_list = Op("set", keys.backup_index, for_workers)
    if if_at is not None:
        write_list = Op("cas", keys.backup_index, for_workers, index=if_at)
    failures = {name: _redacted(failure) for name, failure in index.failures.items()}
    for_servers = json_records.dump(BackupIndex(failures=failures))
    host.consul.transact(write_list, Op("set", keys.backup_errors, for_servers))


def withhold_errors(spec: NodeSpec, host: Host, entry: Entry) -> None:
    """Move the errors that an older release has written into the list, whose key has this entry."""
    index = BackupIndex.parse(entry.value)
    if spec.is_server and index != without_errors(index):
        write(spec, host, read(spec, host), if_at=entry.index)


def without_errors(index: BackupIndex) -> BackupIndex:
    failures = {name: replace(each, error=WITHHELD) for name, each in index.failures.items()}
    return replace(index, failures=failures)


def _redacted(failure: BackupFailure) -> BackupFailure:
    return replace(failure, error=Redactor().text(failure.error)[:MAX_ERROR_LENGTH])


def _get(host: Host, key: str) -> Entry:
    return host.consul.get(key).get(key, ABSENT)
