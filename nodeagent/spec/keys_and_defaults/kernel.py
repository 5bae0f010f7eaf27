"""The spec's section `kernel`: memory accounting, and the reboot for it."""

from __future__ import annotations

from typing import Literal

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.spec import value_types
from nodeagent.spec.key_definition import spec_key


@frozen_dataclass(kw_only=True)
class Kernel:
    """Settings of the kernel."""

    memory_accounting: bool = spec_key(
        value_types.BOOLEAN,
        "enable accounting of containers' memory and swap; false: leave that alone",
        True,
    )
    reboot: Literal["once", "never"] = spec_key(
        value_types.one_of("once", "never"),
        "whether this machine may be rebooted, once, if the kernel needs it",
        "once",
    )
