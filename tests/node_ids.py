"""The names of tests. Plugins that pytest loads before conftest.py must not import the lab."""

import re


def without_group(node_id: str) -> str:
    """Return a test's node id without the `@GROUP` that `--dist loadgroup` appends to it."""
    return re.sub(r"@[\w/]+$", "", node_id)
