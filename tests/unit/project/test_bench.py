"""What `make bench` writes down."""

from __future__ import annotations

from tests.lab.bench.measurements import Table, markdown, merged


def test_a_part_that_is_measured_again_leaves_the_rest_as_it_was() -> None:
    first, second = (Table("Times", "In seconds.", "by hand") for _ in range(2))
    first.add("a boot", "by hand", 2.0, 4.0, 3.0)
    first.add("a boot", "nodeagent", 9.0)
    second.add("a boot", "nodeagent", 6.0, 7.5, 6.0)
    results = merged(merged({}, first, 1.0), second, 2.0)
    text = markdown(results)
    assert "| | *by hand* | nodeagent |" in text
    assert "| a boot | 3 (2 to 4) | 6 (6 to 7.5), 2 times |" in text
    assert "load before: 1.0, 2.0" in text


def test_a_ratio_of_rounds_has_its_spread() -> None:
    table = Table("Times", "In seconds.", "by hand", has_rounds=True)
    table.add("a boot", "by hand", 2.0, 2.0, 2.0)
    table.add("a boot", "nodeagent", 4.0, 6.0, 8.0)
    assert "| 6 (4 to 8), 3 times (2 to 4) |" in markdown(merged({}, table, 1.0))


def test_a_drift_that_both_releases_meet_does_not_widen_the_interval() -> None:
    table = Table("Work", "In seconds.", "old", has_rounds=True, is_paired=True)
    table.add("a join", "old", 2.0, 4.0, 8.0)
    table.add("a join", "new", 1.0, 2.0, 4.0)
    assert "0.5 times (0.5 to 0.5) |" in markdown(merged({}, table, 1.0))
