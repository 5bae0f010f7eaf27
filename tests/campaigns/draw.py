"""Draws a part of each large table by a seed, so that all campaigns fit into a working day.

As a plugin of pytest, with `--draw SEED`, it leaves out the other cases and the measurements.
"""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from tests.node_ids import without_group

_UNIT = "../unit"
#: How many cases of a test are drawn. For a file or a folder, that many of each of its tests.
CASES = {
    "compose_behaviour/test_like_compose.py": 14,
    "crashes/test_partition.py::test_a_cluster_recovers_when": 1,
    "daily_work/test_long_logs.py": 2,
    "deploy/test_public_files.py": 50,
    "diagnose_changes/test_breaking_changes.py": 3,
    "diagnose_changes/test_random_changes.py::test_diagnose_names": 1,
    "diagnose_nodes/test_firewalls.py": 1,
    "diagnose_nodes/test_hard_cases.py": 1,
    "diagnose_nodes/test_listed_faults.py": 15,
    "diagnose_nodes/test_random_damage.py::test_diagnose_names": 1,
    "diagnose_services/test_advice.py": 5,
    "directories/test_databases.py": 3,
    "engines/test_engine_options.py::test_an_option": 1,
    "engines/test_engine_options.py::test_engine_options_end": 24,
    "engines/test_engine_options.py::test_the_engine_step": 1,
    "engines/test_engine_options.py::test_other_engines": 1,
    "installation/test_install_ways.py::test_an_engine_that_the_image_uses": 1,
    "laptop_commands/test_adopt.py::test_services_with_data": 1,
    "laptop_commands/test_hundred_machines.py": 1,
    "laptop_commands/test_screens.py::test_a_drained_node": 1,
    "laptop_commands/test_wrong_machine.py::test_another_cluster": 1,
    "manual_and_build/test_wheels_for_macs.py::test_all_requirements": 3,
    "networks/test_ports.py::test_the_firewall_holds_without": 2,
    "networks/test_services.py::test_a_kill": 2,
    "public_reports/": 2,
    "recover/": 1,
    "rented_machines/test_self_test.py::test_blocked_forwarding": 1,
    "updates/test_updates.py::test_an_update_that_fails": 1,
    "volume_backups/test_download.py": 1,
    "volume_failures/test_kills_and_outages.py": 2,
    f"{_UNIT}/agent/": 8,
    f"{_UNIT}/clusters/": 8,
    f"{_UNIT}/histories/": 10,
    f"{_UNIT}/laptop/": 15,
}
#: The fixture that repeats these tests on several Engines, systems or versions. One is drawn.
VARIANTS = {
    "deploy/test_compose_keys.py": "pair",
    "deploy/test_like_compose.py": "pair",
    "deploy/test_obstacles.py": "pair",
    "deploy/test_plans.py": "pair",
    "engines/test_each_engine.py": "machine",
    "jobs/test_runs.py": "shop",
    "manual_and_build/test_lab.py": "each",
    "networks/test_dns.py": "two",
    "volume_failures/test_restic.py": "versioned",
}
#: These take a figure or a picture for the manual, or measure what another test can find.
MEASUREMENTS = (
    "directories/test_trees_on_0_7_0.py",
    "manual_and_build/test_readme_backups.py",
    "networks/test_cluster_ports.py::test_bootstrap_is_timed",
    "networks/test_encryption.py::test_the_tunnels_speed",
    "networks/test_encryption.py::test_what_200_peers_cost",
    "networks/test_ports.py::test_the_firewall_costs_no_speed",
    "networks/test_services.py::test_an_engines_restart_takes_no_longer",
    "volume_backups/test_databases.py::test_postgresql_opens_from_each_backup[1 GB]",
    "volume_backups/test_move_downtime.py",
    "volume_backups/test_time.py",
)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--draw", help="the seed")


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]):
    """Draws before any other selection, so that an interrupted run continues the same draw."""
    seed = config.getoption("draw")
    tables: dict[tuple[str, int], dict[str, list[pytest.Item]]] = {}
    left_out = {item for item in items if _name(item).startswith(MEASUREMENTS)}
    for item in items:
        name, params = _name(item), getattr(getattr(item, "callspec", None), "params", {})
        for prefix, count in CASES.items():
            if name.startswith(prefix):
                tables.setdefault((name.partition("[")[0], count), {})[name] = [item]
        for prefix, fixture in VARIANTS.items():
            if name.startswith(prefix) and fixture in params:
                tables.setdefault((prefix, 1), {}).setdefault(str(params[fixture]), []).append(item)
    for (title, count), cases in tables.items():
        names = sorted(cases)
        random.Random(f"{seed} {title}").shuffle(names)
        left_out.update(item for name in names[count:] for item in cases[name])
    config.hook.pytest_deselected(items=list(left_out))
    items[:] = [item for item in items if item not in left_out]
    return (yield)


def _name(item: pytest.Item) -> str:
    """The test's id, from this folder."""
    path = item.path.relative_to(Path(__file__).parent, walk_up=True)
    return f"{path}::{without_group(item.nodeid).partition('::')[2]}"
