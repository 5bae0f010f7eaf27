"""What the program knows of cloud-init, held against the one in each of the lab's Debians."""

from __future__ import annotations

import re

import pytest

from nodeagent.steps.node.identity import PLACEHOLDER_INSTANCE_IDS
from tests.contract.surroundings import needs_root
from tests.lab import images
from tests.lab.flavours import FLAVOURS


@pytest.mark.lab
@needs_root
@pytest.mark.parametrize("name", FLAVOURS)
def test_ids_that_it_gives_to_many_machines_name_none(name: str) -> None:
    """They are constants of its sources of data."""
    top = images.debian_rootfs(FLAVOURS[name]) / "usr/lib/python3/dist-packages/cloudinit/sources"
    text = "\n".join(path.read_text("utf-8") for path in top.glob("*.py"))
    shared = set(re.findall(r"""["'](iid-[a-z0-9-]+)["']""", text))
    assert "iid-datasource" in shared, "they can be found"
    assert shared <= set(PLACEHOLDER_INSTANCE_IDS)
