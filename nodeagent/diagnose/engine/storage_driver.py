"""Checks that the Engine uses the storage driver that has its images."""

from __future__ import annotations

from collections.abc import Iterator

from nodeagent.diagnose.engine.daemon_json.read_file import daemon_json_options
from nodeagent.diagnose.engine.docker_info import INFO
from nodeagent.diagnose.engine.find_data_root import DATA_ROOT
from nodeagent.diagnose.engine.read_unit import dockerd_flags_by_name
from nodeagent.shared.findings import Check, Facts, Finding, warning


def _check_storage_driver(facts: Facts) -> Iterator[Finding]:
    """Find images that an earlier storage driver keeps, and an Engine that fell back to vfs."""
    info = facts[INFO]
    root = facts[DATA_ROOT]
    if not info:
        return
    driver = info["driver"]
    images = root["images"]  # their number, by the driver that stores them
    other_drivers = [name for name in images if name != driver and images[name]]
    if other_drivers and not images.get(driver):
        name = max(other_drivers, key=images.__getitem__)
        yield warning(
            cause=f"the Engine uses {driver}: it does not see {images[name]} images stored by "
            f"{name}",
            evidence=(f"{root['path']}/image/{name}",),
        )
    is_in_file = daemon_json_options(facts).get("storage-driver")
    is_chosen = is_in_file or "storage-driver" in dockerd_flags_by_name(facts)
    if driver == "vfs" and not is_chosen:
        yield warning(
            cause="the Engine found no storage driver but vfs, which copies every image whole"
        )


CHECKS = (
    Check(
        "eng.storage",
        "engine",
        "the Engine uses the storage driver that has its images",
        _check_storage_driver,
    ),
)
