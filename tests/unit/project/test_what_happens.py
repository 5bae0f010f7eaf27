"""docs/troubleshooting.md: each row of "What happens by itself" is shown by tests."""

from __future__ import annotations

import re

import pytest

from tests.unit.project.named_tests import TESTS, is_there

PAGE = (TESTS.parent / "docs/troubleshooting.md").read_text("utf-8")
TABLE = PAGE.partition("| when | then |\n|---|---|\n")[2].partition("\n\n")[0]

#: By the first words of a row: tests, or whole files of them.
SHOWN_BY = {
    "The agent is killed": """
        lab/test_kills.py
        lab/test_cluster.py::test_a_loop_that_hangs_is_killed_by_the_watchdog""",
    "The agent is stopped": """
        lab/test_pause.py""",
    "Machines reboot": """
        lab/test_cluster.py::test_a_rebooted_server_returns_by_itself
        lab/test_drain.py::test_the_leader_and_a_worker_are_rebooted
        lab/test_drain.py::test_the_leader_and_a_worker_are_shut_down
        lab/test_power.py
        lab/test_soak.py""",
    "The installation from user-data": """
        unit/operations/test_userdata.py::test_cloud_init_runs_it_at_every_boot_until_it_has_succeeded
        """,
    "The network cuts": """
        lab/test_partition.py::test_a_partition_and_its_end""",
    "Consul hangs": """
        lab/test_hung.py::test_a_daemon_that_hangs_is_named_and_left_alone_for_a_while
        lab/test_hung.py::test_what_hangs_for_good_and_is_ours_is_started_anew""",
    "Your Engine hangs": """
        lab/test_hung.py::test_a_daemon_that_hangs_is_named_and_left_alone_for_a_while""",
    "The DNS server": """
        lab/test_hung.py::test_a_dns_server_that_never_answers_is_waited_for""",
    "The disk is full": """
        lab/test_hung.py::test_a_full_disk_is_named_and_what_was_to_be_written_is_written_later
        lab/test_hung.py::test_a_disk_that_fills_up_under_a_ready_node_is_noticed""",
    "The clock": """
        lab/test_hung.py::test_a_clock_hours_off_is_named_where_it_matters
        lab/test_cluster.py::test_a_machine_that_comes_an_hour_later_joins""",
    "A node leaves": """
        lab/test_members.py::test_who_was_removed_joins_again_and_has_its_labels_there
        unit/clusters/test_rejoining.py""",
    "The Swarm wrongly": """
        unit/steps/test_unheard.py""",
    "The Swarm lists": """
        lab/test_members.py::test_an_engine_that_has_the_name_of_another_node_gets_its_own
        unit/steps/test_misnamed.py""",
    "A worker is renamed": """
        unit/operations/test_leave.py::test_a_worker_that_is_renamed_goes_on_and_its_old_name_ends
        """,
    "You rotate": """
        unit/steps/test_members.py::test_join_tokens_that_somebody_rotated_by_hand_are_published""",
    "You create": """
        unit/clusters/test_cluster.py::test_a_swarm_that_the_servers_were_moved_to_by_hand_is_taken_over
        """,
}


def test_each_row_has_an_outcome_and_tests() -> None:
    for row, words in zip(TABLE.splitlines(), SHOWN_BY, strict=True):
        assert re.fullmatch(rf"\| {words}[^|]* \| [^|]+ \|", row)


@pytest.mark.parametrize("test", sorted(set(" ".join(SHOWN_BY.values()).split())))
def test_the_tests_are_there(test: str) -> None:
    assert is_there(test) if "::" in test else (TESTS / test).is_file()
