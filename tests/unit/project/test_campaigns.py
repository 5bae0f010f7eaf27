"""A campaign's result gets into its row of docs/campaigns.md, failures included."""

from pathlib import Path

import pytest

from tests.campaigns.__main__ import NAMES, PAGE, result_of, with_row

REPORT = """<testsuites><testsuite>
<testcase classname="tests.campaigns.chaos.test_soak" name="a"/>
<testcase classname="tests.campaigns.chaos.test_soak" name="b"><skipped/></testcase>
<testcase classname="tests.campaigns.chaos.test_kills" name="c"><failure/></testcase>
<testcase classname="tests.campaigns.chaos.test_hung" name="d"><error/></testcase>
<testcase classname="test_reports" name="e"><skipped type="pytest.xfail"/></testcase>
<testcase classname="test_reports" name="f"><skipped type="pytest.xfail"/></testcase>
</testsuite></testsuites>"""


@pytest.mark.parametrize("name", NAMES)
def test_a_red_run_names_its_files(name: str, tmp_path: Path) -> None:
    (tmp_path / "report.xml").write_text(REPORT, "utf-8")
    before = PAGE.read_text("utf-8")
    after = with_row(before, name, "today", "7", result_of(tmp_path / "report.xml"))
    result = "1 passed, 1 skipped, 2 known misses, 2 failed (test_hung, test_kills)"
    assert set(after.splitlines()) - set(before.splitlines()) == {
        f"| {name} | today | 7 | {result} |"
    }
