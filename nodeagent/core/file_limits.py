"""The size limits for the user's files, such as a spec, user-data or a list of machines."""

from __future__ import annotations

from nodeagent.core.frozen_dataclass import frozen_dataclass

MAX_BYTES = 64 << 20  # of any file that is read whole

# In YAML and JSON
MAX_LEVELS = 50  # of nesting, also in other programs' JSON; a container's file has 7
MAX_VALUES = 200_000  # keys, lists and mappings count, too
MAX_YAML_VALUES = 50_000  # PyYAML needs two seconds for so many

# In a list of machines
MAX_MACHINES = 2000
MAX_ADDRESSES = 100  # of one machine
MAX_GROUPS = 500  # of an Ansible inventory
MAX_LINE_LENGTH = 10_000  # in a table or an INI file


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
STACK_FILE = SizeLimit(1_000_000)  # also `.env`, and a config or a secret of a stack
REPORT = SizeLimit(MAX_BYTES)  # what `diagnose --bundle` and `changes --digest` write
ANY_YAML = SizeLimit(1_000_000, "write it as JSON")  # also with its aliases written out
