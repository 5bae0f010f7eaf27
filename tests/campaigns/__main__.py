"""`make campaign NAME=…`: runs one campaign, and notes its result in docs/campaigns.md."""

from __future__ import annotations

import re
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from xml.etree import ElementTree

PROJECT = Path(__file__).parents[2]
PAGE = PROJECT / "docs/campaigns.md"
NAMES = sorted(path.parent.name for path in Path(__file__).parent.glob("*/__init__.py"))
USUAL_STREAMS = 3  # as in the gate
#: An emulated machine takes both processors, and `volumes` measures times and pauses. Beside two
#: other clusters, a rolling update of the Engine can take longer than its test waits.
FEWER_STREAMS = {"vms": 0, "volumes": 0, "upgrades": 2}  # 0: pytest starts no workers
#: Long files begin first, so that no stream has one of them left when the others have ended.
LONGEST = {
    "applications": ("test_reports", "test_later_reports"),
    "chaos": ("test_restore", "test_kills", "test_members", "test_recover", "test_hung"),
    "diagnose": ("test_faults", "test_diagnose", "test_ordinary_week"),
    "pages": ("test_production", "test_quick_start", "test_readme"),
    "scale": ("test_group",),
    "upgrades": ("test_adopt", "test_updates", "test_drain", "test_moves", "test_upgrade"),
    "versions": ("test_engine_options", "test_encryption", "test_rented_machines"),
}
#: The unit tests that are marked `full` belong to these campaigns.
UNIT_TESTS = {
    "chaos": ("tests/unit", "--ignore=tests/unit/project"),
    "pages": ("tests/unit/project",),
}


def git(*words: str) -> str:
    return subprocess.check_output(["git", *words], cwd=PROJECT, text=True).strip()


def files_of(name: str) -> list[Path]:
    """The campaign's files of tests, in the order in which they begin."""
    folder = Path(__file__).with_name(name)
    first = [folder / f"{stem}.py" for stem in LONGEST.get(name, ())]
    return first + sorted(set(folder.glob("test_*.py")) - set(first))


def result_of(report: Path) -> str:
    """The counts of a JUnit report, and the files in which a test has failed."""
    counts: Counter[str] = Counter()
    red_files = set()
    for case in ElementTree.parse(report).iter("testcase"):
        tags = {child.tag for child in case}
        if tags & {"failure", "error"}:
            counts["failed"] += 1
            red_files.add(case.attrib["classname"].rpartition(".")[2] or case.attrib["name"])
        elif case.find("skipped[@type='pytest.xfail']") is not None:
            counts["known misses"] += 1
        else:
            counts["skipped" if "skipped" in tags else "passed"] += 1
    kinds = [kind for kind in ("passed", "skipped", "known misses", "failed") if counts[kind]]
    result = ", ".join(f"{counts[kind]} {kind}" for kind in kinds)
    return f"{result} ({', '.join(sorted(red_files))})" if red_files else result


def with_row(page: str, name: str, *cells: str) -> str:
    """The page with these cells in the campaign's row of the table."""
    row = f"| {name} | {' | '.join(cells)} |"
    changed, count = re.subn(rf"(?m)^\| {name} \|.*$", row, page)
    if count != 1:
        raise LookupError(f"{PAGE} needs one row for the campaign {name}")
    return changed


def main(words: list[str]) -> int:
    if len(words) != 1 or words[0] not in NAMES:
        print(f"make campaign NAME=…, with one of: {', '.join(NAMES)}", file=sys.stderr)
        return 2
    [name] = words
    commit = git("rev-parse", "--short=8", "HEAD")
    if git("status", "--porcelain", "--", ".", f":!{PAGE.relative_to(PROJECT)}"):
        commit += " with changes"
    workers = FEWER_STREAMS.get(name, USUAL_STREAMS)
    streams = (f"-n{workers}", "--dist=loadgroup", "--no-loadscope-reorder")
    tests = (*map(str, files_of(name)), *UNIT_TESTS.get(name, ()))
    began = time.monotonic()
    with tempfile.TemporaryDirectory() as scratch:
        report = Path(scratch, "report.xml")
        pytest = (sys.executable, "-m", "pytest", "-m", "full", f"--junit-xml={report}")
        code = subprocess.run([*pytest, *streams, *tests], cwd=PROJECT, check=False).returncode
        if code not in (0, 1):  # it was interrupted, or could not begin
            return code
        result = result_of(report)
    minutes = f"{(time.monotonic() - began) / 60:.0f}"
    run = f"{time.strftime('%F')}, {commit}"
    PAGE.write_text(with_row(PAGE.read_text("utf-8"), name, run, minutes, result), "utf-8")
    return code


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
