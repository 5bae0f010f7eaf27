"""How large each kind of a user's file may be: a spec, user-data, a list of machines."""

from __future__ import annotations

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.terminal import input_file


@frozen_dataclass
class SizeLimit:
    """How large a kind of file may be, and what to do about a larger one."""

    max_bytes: int
    fix: str = "check that this is the right file"


# 64 KiB is DigitalOcean's limit for user-data, of which the spec is a part.
SPEC = SizeLimit(64 * 1024, "a spec has a few hundred: is this the right file?")
USER_DATA = SizeLimit(64 * 1024, "providers take no more: have the machine download large files")
JSON_FILE = SizeLimit(1_000_000)  # secrets.json and daemon.json
MACHINE_LIST = SizeLimit(4_000_000)  # hcloud's JSON has several thousand bytes for each machine
REPORT = SizeLimit(input_file.MAX_BYTES)  # what `diagnose --bundle` and `changes --digest` write
ANY_YAML = SizeLimit(1_000_000, "write it as JSON")  # also with its aliases written out
