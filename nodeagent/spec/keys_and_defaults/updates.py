"""The spec's section `updates`: the window, the packages and the reboot."""

from __future__ import annotations

from typing import Literal

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.spec import value_types
from nodeagent.spec.key_definition import spec_key

_DAY = "(Mon|Tue|Wed|Thu|Fri|Sat|Sun)"
_TIME = "([01][0-9]|2[0-3]):[0-5][0-9]"
WINDOW = value_types.string_matching(
    rf"never|({_DAY}(-{_DAY})?(,{_DAY}(-{_DAY})?)* )?{_TIME}-{_TIME}",
    "hours of the day in UTC, such as 02:00-05:00, or Sat,Sun 02:00-05:00; or never",
)
UPDATE_CATEGORY = value_types.string_matching(
    "security|engine|consul|nodeagent", "security, engine, consul or nodeagent"
)
UPDATES = value_types.list_of(UPDATE_CATEGORY, f"a list of {UPDATE_CATEGORY.expected}")


@frozen_dataclass(kw_only=True)
class Updates:
    """What the cluster updates by itself, one node at a time; nothing without a window."""

    window: str | None = spec_key(
        WINDOW,
        "when the update of a node may begin; never: only on request, with "
        "`nodeagent update --now`",
        None,
    )
    packages: tuple[str, ...] = spec_key(
        UPDATES,
        "which updates: security (the distribution's security updates), engine (the Engine's and "
        "containerd's packages), consul (its image, pulled again), nodeagent (the newest release "
        "on any server)",
        ("security",),
    )
    engine: int | None = spec_key(
        value_types.integer(20, 999),
        "the major version to update the Engine to, such as 29; without it, the installed one",
        None,
    )
    reboot: Literal["needed", "never"] = spec_key(
        value_types.one_of("needed", "never"),
        "whether a machine is rebooted when an update needs it",
        "needed",
    )
