"""What `make test` has no time for: CI takes another part of it each time, `make test-full` all.

A part is what two streams of tests do in a quarter of an hour at most.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

#: In s, beside one other stream on two processors, all tests of a file that are in no `make test`:
#: the lab's files but test_cluster.py, and elsewhere what is marked `full`.
SECONDS: Mapping[str, int] = {
    "classic/test_port.py": 20,
    "classic/test_signing.py": 40,
    "clusters/test_classic_cluster.py": 190,
    "clusters/test_cluster.py": 140,
    "clusters/test_garbled_files.py": 50,
    "clusters/test_garbled_record.py": 30,
    "clusters/test_rounds.py": 20,
    "operations/test_userdata.py": 40,
    "spec/test_large_files.py": 20,
    "steps/test_members.py": 20,
    "steps/test_updates.py": 70,
    "lab/test_addresses.py": 600,
    "lab/test_adopt.py": 1400,
    "lab/test_all_at_once.py": 400,
    "lab/test_attacks.py": 250,
    "lab/test_backups.py": 450,
    "lab/test_bad_input.py": 190,
    "lab/test_bootstrap.py": 90,
    "lab/test_canaries.py": 180,
    "lab/test_changes.py": 700,
    "lab/test_classic_cluster.py": 600,
    "lab/test_clones.py": 120,
    "lab/test_cluster.py": 300,
    "contract/test_consul.py": 30,
    "project/test_contributing.py": 20,
    "lab/test_damages.py": 300,
    "lab/test_data_disk.py": 160,
    "lab/test_demo.py": 100,
    "lab/test_diagnose.py": 2400,
    "lab/test_diagnose_harmless.py": 200,
    "lab/test_dns.py": 530,
    "contract/test_dockerd.py": 120,
    "lab/test_drain.py": 1200,
    "lab/test_droplet.py": 1700,
    "contract/test_engine.py": 120,
    "lab/test_engine_options.py": 800,
    "lab/test_engine_restart_after_update.py": 180,
    "lab/test_false_alarms.py": 340,
    "lab/test_first_application.py": 900,
    "lab/test_flavours.py": 200,
    "lab/test_group.py": 1400,
    "lab/test_guard.py": 110,
    "lab/test_hung.py": 450,
    "contract/test_image_store.py": 40,
    "lab/test_images.py": 180,
    "lab/test_ingress.py": 900,
    "lab/test_install_ways.py": 360,
    "lab/test_join_by_name.py": 60,
    "lab/test_kills.py": 850,
    "lab/test_lab.py": 130,
    "lab/test_leave.py": 250,
    "lab/test_lost_consul.py": 60,
    "lab/test_members.py": 700,
    "lab/test_moves.py": 500,
    "lab/test_mtu.py": 400,
    "lab/test_names_outside.py": 90,
    "lab/test_newer_versions.py": 240,
    "lab/test_not_protected.py": 60,
    "lab/test_ordinary_week.py": 570,
    "lab/test_other_machines.py": 150,
    "lab/test_owners_damages.py": 420,
    "lab/test_pages.py": 300,
    "lab/test_partition.py": 300,
    "lab/test_pause.py": 200,
    "lab/test_ports.py": 420,
    "lab/test_power.py": 450,
    "lab/test_production.py": 400,
    "lab/test_quick_start.py": 340,
    "lab/test_races.py": 350,
    "lab/test_readme.py": 350,
    "lab/test_recover.py": 600,
    "lab/test_release.py": 200,
    "lab/test_release_everywhere.py": 200,
    "lab/test_rented_machines.py": 300,
    "lab/test_reset.py": 130,
    "lab/test_restore.py": 1600,
    "contract/test_restored_swarm.py": 220,
    "lab/test_rolling.py": 450,
    "lab/test_room.py": 350,
    "lab/test_rotation.py": 300,
    "lab/test_rows.py": 220,
    "lab/test_secrets.py": 100,
    "lab/test_service_clients.py": 100,
    "lab/test_services.py": 290,
    "project/test_site.py": 90,
    "lab/test_soak.py": 250,
    "contract/test_swarm_manager.py": 20,
    "lab/test_termination.py": 300,
    "lab/test_time_to_ready.py": 150,
    "lab/test_updates.py": 1350,
    "lab/test_updates_of_two.py": 300,
    "lab/test_upgrade.py": 500,
}
#: These keep both processors busy, and have a part to themselves.
ALONE = ("lab/test_ingress.py", "lab/test_first_application.py")
PART_S = 1300
#: What stays together, on one of the two streams: more of a file is divided.
MOST_S = 900

#: A file, which slice of its tests, and of how many.
Slice = tuple[str, int, int]


def slices(file: str) -> int:
    if file not in SECONDS:
        raise LookupError(f"SECONDS in tests/parts.py has no line for {file}")
    return math.ceil(SECONDS[file] / MOST_S)


def parts() -> list[list[Slice]]:
    """All slices, the longest first, each put where there is the most time left."""
    shared = [file for file in SECONDS if file not in ALONE]
    count = math.ceil(sum(SECONDS[file] for file in shared) / PART_S)
    found: list[list[Slice]] = [[] for _ in range(count)]
    taken_s = [0.0] * count
    every = [(file, number, slices(file)) for file in shared for number in range(slices(file))]
    for each in sorted(every, key=lambda slice_: -SECONDS[slice_[0]] / slice_[2]):
        least = taken_s.index(min(taken_s))
        found[least].append(each)
        taken_s[least] += SECONDS[each[0]] / each[2]
    return [*found, *([(file, 0, 1)] for file in ALONE)]


def part(number: int) -> list[Slice]:
    """The first is 1, and after the last one the first is next."""
    return parts()[(number - 1) % len(parts())]


def title(number: int) -> str:
    """What is in a part, and how it is run again."""
    names = ", ".join(
        file if of == 1 else f"{file} ({which + 1}/{of})" for file, which, of in part(number)
    )
    of = len(parts())
    return f"part {(number - 1) % of + 1} of {of}, again by `make test-part PART={number}`: {names}"


def times(taken_s: Mapping[Slice, float], processor_s: Mapping[Slice, float]) -> list[str]:
    """A line for each part that has run: how long its files took, and what SECONDS expects.

    What their machines took of a processor depends less on what else the box does.
    """
    lines = []
    for number, slices_of_part in enumerate(parts(), 1):
        ran = [each for each in slices_of_part if each in taken_s]
        if not ran:
            continue
        lines.append(f"part {number}: {sum(taken_s[each] for each in ran):.0f} s")
        for each in ran:
            file, _, of = each
            took = f"{taken_s[each]:5.0f} s of {SECONDS[file] / of:4.0f}"
            lines.append(f"  {took}, {processor_s[each]:4.0f} of a processor  {file}")
    return lines
