"""What `make bench` writes down."""

from __future__ import annotations

from tests.lab.bench import targets
from tests.lab.bench.measurements import WAITS, Table, section, with_table


def test_a_table_that_is_measured_again_keeps_no_value_of_the_earlier_run() -> None:
    memory = Table("Memory", "In MB.")
    earlier, later = (Table(WAITS, "In seconds.") for _ in range(2))
    earlier.add(targets.BOOTSTRAP, targets.SCRIPT, 40.0)
    later.add(targets.BOOTSTRAP, targets.THIS_TREE, 50.0)
    assert with_table([memory, earlier], later) == [later, memory]


def test_a_target_is_judged_by_medians_and_only_when_both_cells_have_values() -> None:
    table = Table(WAITS, "In seconds.")
    table.add(targets.BOOTSTRAP, targets.SCRIPT, 40.0)
    table.add(targets.BOOTSTRAP, targets.THIS_TREE, 42.0, 90.0, 44.0)
    table.add(targets.STATUS, targets.THIS_TREE, 1.0)
    table.add(targets.ONE_SSH, targets.THIS_TREE, 0.25)
    text = section(table)
    assert "| `bootstrap` | 40 | 44 (42 to 90) |" in text
    assert text.splitlines()[-3:] == [
        "|---|---|--:|---|",
        "| `bootstrap` | script | 1.10 | 1.3: met |",
        "| `status demo` | `ssh HOST docker node ls` | 4.00 | 3: missed |",
    ]
