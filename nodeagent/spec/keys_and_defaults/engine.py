"""The spec's section `engine`: the rotation of containers' logs, and further Engine options."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.spec import validate_engine_options, value_types
from nodeagent.spec.key_definition import spec_key


@frozen_dataclass(kw_only=True)
class Log:
    """The log driver of containers that name none themselves."""

    driver: Literal["json-file", "local"] = spec_key(
        value_types.one_of("json-file", "local"), "the Engine's log-driver", "json-file"
    )
    max_size: str = spec_key(value_types.SIZE, "size at which a log file is rotated", "10m")
    max_file: int = spec_key(value_types.integer(2, 1000), "how many rotated files are kept", 10)


@frozen_dataclass(kw_only=True)
class Engine:
    """Options of the Docker Engine."""

    log: Log | None = spec_key(
        Log,
        "log driver and rotation; left out, 10 files of 10m, unless `options` has log-driver or "
        "log-opts, or the Engine's own configuration names a driver",
        None,
    )
    options: Mapping[str, Any] | None = spec_key(
        value_types.OPTIONS,
        "further keys of daemon.json, as YAML or pasted as JSON. data-root and storage-driver are "
        "set only on an Engine that holds no data or has these values, and are never removed. "
        "These are refused, unless they have the Engine's default value: "
        f"{', '.join(validate_engine_options.FORBIDDEN_OPTIONS)}",
        None,
    )
