"""`make campaign NAME=…`: runs campaigns, and notes their results in the README here."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from nodeagent import __version__
from tests.campaigns import draw, progress

PROJECT = Path(__file__).parents[2]
PAGE = PROJECT / "tests/campaigns/README.md"
PROGRAM = ("--", "nodeagent", "cloud-init", "systemd", "setup.cfg")
ALL_BUT_THE_PAGE = ("--", ".", f":!{PAGE.relative_to(PROJECT)}")
PROGRESS = PROJECT / "build/campaigns"
#: No test is collected if the interrupt came after the last one.
FINISHED = (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED, pytest.ExitCode.NO_TESTS_COLLECTED)
NAMES = sorted(path.parent.name for path in Path(__file__).parent.glob("*/__init__.py"))
USUAL_STREAMS = int(os.environ.get("STREAMS") or 3)  # three, as in the gate
#: An emulated machine takes both processors, and `volume_backups` limits a database's pause. Beside
#: two other clusters, a rolling update of the Engine can take longer than its test waits.
FEWER_STREAMS = {"virtual_machines": 0, "volume_backups": 0, "updates": 2}  # 0: no workers
#: Long files begin first, so that no stream has one of them left when the others have ended.
LONGEST = {
    "crashes": ("test_kills", "test_soak", "test_hung"),
    # It also has to end before its stream makes the other files' cluster, which has the same names.
    "daily_work": ("test_one_off",),
    "deploy": ("test_no_outage",),
    "diagnose_nodes": ("test_listed_faults", "test_hard_cases"),
    "diagnose_services": ("test_public_stacks", "test_containers_view"),
    "directories": ("test_databases", "test_trees"),
    "drains": ("test_drain", "test_moves"),
    "engines": ("test_engine_options", "test_image_gc", "test_classic_cluster"),
    "images": ("test_one_server", "test_failed_uploads", "test_without_the_laptop"),
    "installation": ("test_install_ways", "test_public_addresses", "test_bootstrap_obstacles"),
    "laptop_commands": ("test_adopt", "test_daily_commands", "test_screens"),
    "manual_and_build": ("test_production", "test_quick_start", "test_readme"),
    "membership": ("test_members", "test_addresses", "test_disposable_workers"),
    "networks": ("test_encryption", "test_ports", "test_services"),
    "recover": ("test_three_servers", "test_on_a_server"),
    "restore": ("test_from_user_data", "test_running_cluster", "test_cluster_backups"),
    "security": ("test_keys",),
    "updates": ("test_updates", "test_engine_restarts"),
    "upgrades": ("test_upgrade", "test_encrypted_cluster"),
}
#: The unit tests that are marked `full` belong to these campaigns; all others to `crashes`.
UNIT_TESTS = {"project": "manual_and_build", "histories": "volume_writers"}


def git(*words: str) -> str:
    return subprocess.check_output(["git", *words], cwd=PROJECT, text=True).strip()


def campaign_of(test: str) -> str:
    _, kind, folder, *_ = test.split("/")
    return folder if kind == "campaigns" else UNIT_TESTS.get(folder, "crashes")


def files_of(name: str) -> list[Path]:
    """The campaign's tests, in the order in which they begin."""
    folder = Path(__file__).parent / name
    first = [folder / f"{stem}.py" for stem in LONGEST.get(name, ())]
    unit = sorted((*PROJECT.glob("tests/unit/[a-z]*/"), *PROJECT.glob("tests/unit/test_*.py")))
    unit = [path for path in unit if campaign_of(str(path.relative_to(PROJECT))) == name]
    return list(dict.fromkeys([*first, *sorted(folder.glob("test_*.py")), *unit]))


def run_pytest(names: list[str], workers: int, seed: str, progress_file: Path) -> int:
    """Run the tests that have not passed yet, and return pytest's exit code."""
    progress_file.parent.mkdir(parents=True, exist_ok=True)
    command = [sys.executable, "-m", "pytest", "-m", "full", f"-n{workers}"]
    command += ["--dist=loadgroup", "--no-loadscope-reorder"]
    command += ["-p", progress.__name__, f"--progress={progress_file}"]
    if seed != "all":
        command += ["-p", draw.__name__, f"--draw={seed}"]
    files = [file for name in names for file in files_of(name)]
    with subprocess.Popen([*command, *files], cwd=PROJECT) as process:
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


def run_together(names: list[str], workers: int, seed: str) -> int:
    """Run campaigns in the same streams, and write the rows of those that have ended.

    Returns pytest's exit code.
    """
    program = git("log", "-1", "--format=%h", "--abbrev=8", *PROGRAM)
    file = PROGRESS / f"{names[0]}+{len(names)}-{seed}-{git('rev-parse', '--short', 'HEAD')}.jsonl"
    if git("status", "--porcelain", *ALL_BUT_THE_PAGE):
        program += " with changes"  # its results say nothing about the commit, or other changes
        file = PROGRESS / "with-changes.jsonl"
        file.unlink(missing_ok=True)
    if file.exists():
        print(f"Continuing the interrupted run: {progress.summary(progress.read(file))} so far.")

    code = run_pytest(names, workers, seed, file)
    results = progress.read(file)
    unfinished = {campaign_of(test) for test in progress.not_run(file)} if results else set(names)
    for name in sorted(set(names) - unfinished):
        own = [result for result in results if campaign_of(result.test) == name]
        share = sum(each.took_s for each in own) / sum(each.took_s for each in results)
        minutes, summary = f"{share * results[-1].campaign_s / 60:.0f}", progress.summary(own)
        page = with_row(PAGE.read_text("utf-8"), name, program, seed, minutes, summary)
        PAGE.write_text(page, "utf-8")
        print(f"{name}: {summary}, in {minutes} minutes")
    if code not in FINISHED:
        return code
    file.unlink()
    return int(any(result.outcome == "failed" for result in results))


def main(words: list[str]) -> int:
    names = NAMES if words == ["all"] else words
    if not names or not set(names) <= set(NAMES):
        print(f"make campaign NAME=…, with all or some of: {', '.join(NAMES)}", file=sys.stderr)
        return 2
    by_workers: dict[int, list[str]] = {}
    for name in names:
        by_workers.setdefault(FEWER_STREAMS.get(name, USUAL_STREAMS), []).append(name)
    worst = 0
    for workers, together in sorted(by_workers.items()):  # the longest run is the last
        code = run_together(together, workers, os.environ.get("DRAW") or __version__)
        if code not in FINISHED:
            return code
        worst = max(worst, code)
    return worst


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
