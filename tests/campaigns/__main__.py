"""`make campaign NAME=…`: runs one campaign, and notes its result in docs/campaigns.md."""

from __future__ import annotations

import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.campaigns import progress

PROJECT = Path(__file__).parents[2]
PAGE = PROJECT / "docs/campaigns.md"
ALL_BUT_THE_PAGE = ("--", ".", f":!{PAGE.relative_to(PROJECT)}")
PROGRESS = PROJECT / "build/campaigns"
#: No test is collected if the interrupt came after the last one.
FINISHED = (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED, pytest.ExitCode.NO_TESTS_COLLECTED)
NAMES = sorted(path.parent.name for path in Path(__file__).parent.glob("*/__init__.py"))
USUAL_STREAMS = 3  # as in the gate
#: An emulated machine takes both processors, and `volume_backups` measures pauses. Beside two
#: other clusters, a rolling update of the Engine can take longer than its test waits.
FEWER_STREAMS = {
    "virtual_machines": 0,
    "rented_machines": 0,
    "volume_backups": 0,
    "updates": 2,
}  # 0: no workers
#: Long files begin first, so that no stream has one of them left when the others have ended.
LONGEST = {
    "crashes": ("test_kills", "test_soak", "test_hung"),
    # It also has to end before its stream makes the other files' cluster, which has the same names.
    "daily_work": ("test_one_off",),
    "diagnose_nodes": ("test_listed_faults", "test_hard_cases"),
    "directories": ("test_databases", "test_trees"),
    "drains": ("test_drain", "test_moves"),
    "engines": ("test_engine_options", "test_image_gc", "test_classic_cluster"),
    "images": ("test_failed_uploads", "test_without_the_laptop", "test_restored_cluster"),
    "installation": ("test_install_ways", "test_public_addresses", "test_bootstrap_obstacles"),
    "laptop_commands": ("test_adopt", "test_daily_commands", "test_screens"),
    "manual_and_build": ("test_production", "test_quick_start", "test_readme"),
    "membership": ("test_members", "test_disposable_workers"),
    "networks": ("test_encryption", "test_ports", "test_services"),
    "restore": ("test_from_user_data", "test_running_cluster"),
    "updates": ("test_updates",),
    "upgrades": ("test_upgrade", "test_encrypted_cluster"),
}
#: The unit tests that are marked `full` belong to these campaigns.
UNIT_TESTS = {
    "crashes": ("tests/unit", "--ignore=tests/unit/project", "--ignore=tests/unit/histories"),
    "manual_and_build": ("tests/unit/project",),
    "volume_writers": ("tests/unit/histories",),
}


def git(*words: str) -> str:
    return subprocess.check_output(["git", *words], cwd=PROJECT, text=True).strip()


def files_of(name: str) -> list[Path]:
    """The campaign's files of tests, in the order in which they begin."""
    folder = Path(__file__).with_name(name)
    first = [folder / f"{stem}.py" for stem in LONGEST.get(name, ())]
    return first + sorted(set(folder.glob("test_*.py")) - set(first))


def run_pytest(name: str, progress_file: Path) -> int:
    """Run the tests of the campaign that have not passed yet, and return pytest's exit code."""
    progress_file.parent.mkdir(parents=True, exist_ok=True)
    workers = FEWER_STREAMS.get(name, USUAL_STREAMS)
    command = [sys.executable, "-m", "pytest", "-m", "full", f"-n{workers}"]
    command += ["--dist=loadgroup", "--no-loadscope-reorder"]
    command += ["-p", progress.__name__, f"--progress={progress_file}"]
    command += [*map(str, files_of(name)), *UNIT_TESTS.get(name, ())]
    with subprocess.Popen(command, cwd=PROJECT) as process:
        # Ctrl-C reaches pytest, too, which needs time to remove its machines.
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        return process.wait()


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
    has_changes = bool(git("status", "--porcelain", *ALL_BUT_THE_PAGE))
    file = PROGRESS / f"{name}-{commit}.jsonl"
    if has_changes:  # its results say nothing about the commit, nor about other changes
        commit += " with changes"
        file = PROGRESS / f"{name}-with-changes.jsonl"
        file.unlink(missing_ok=True)
    if file.exists():
        print(f"Continuing the interrupted run: {progress.summary(progress.read(file))} so far.")

    code = run_pytest(name, file)
    if code not in FINISHED:
        if code == pytest.ExitCode.INTERRUPTED and not has_changes:
            print(f"To continue on this commit: make campaign NAME={name}", file=sys.stderr)
        return code

    results = progress.read(file)
    summary = progress.summary(results)
    minutes = f"{results[-1].campaign_s / 60:.0f}"
    run = f"{time.strftime('%F')}, {commit}"
    PAGE.write_text(with_row(PAGE.read_text("utf-8"), name, run, minutes, summary), "utf-8")
    file.unlink()
    print(f"{name}: {summary}, in {minutes} minutes")
    return int(any(result.outcome == "failed" for result in results))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
