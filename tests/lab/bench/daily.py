"""Times the daily commands beside Docker's own, and beside those of the last release.

The programs take turns. A time counts only if the command has had its effect.
"""

from __future__ import annotations

import contextlib
import shlex
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

from nodeagent.core.errors import Exit
from tests.lab.bench import daily_clusters
from tests.lab.bench.daily_clusters import (
    CHATTY,
    LARGE_STACK,
    LAST_VERSION,
    LOG_LINES,
    NODES,
    RELEASE_LABEL,
    STACK,
    STACK_SERVICES,
    WEB,
    WEB_PORT,
    WIDE,
    WIDE_TASKS,
    Side,
    Sides,
)
from tests.lab.bench.measurements import DAILY, Table, link_name
from tests.lab.clusters import cluster
from tests.lab.rig import host
from tests.lab.rig.host import LabError
from tests.lab.rig.lab import Lab
from tests.lab.standins import delayed_link

SIZES = SMALL, TENTH, LARGE = ("small", "tenth", "large")
COLUMNS = ("Docker", LAST_VERSION, f"{LAST_VERSION} next", "first", "next")
DOCKER, RELEASED, RELEASED_NEXT, FIRST, NEXT = COLUMNS
RATIOS = ((NEXT, DOCKER), (NEXT, RELEASED_NEXT), (FIRST, RELEASED))
ROUNDS = 5
#: By default, a row starts no further round after this time.
ROW_S = {SMALL: 6, TENTH: 0, LARGE: 2}
COMMAND_S = 90

#: Prints the exit code of the command $2, when it began and ended, and what it has used here.
STOPWATCH = """
began=$EPOCHREALTIME
timeout -k 5 "$1" /usr/bin/time -qo usage -f '%U %S %M' bash -c "$2" >out 2>err
echo $? $began $EPOCHREALTIME $(cat usage)
"""
TUNNEL = """set -m; port=$((20000 + RANDOM % 10000))
{command} >&2 & trap 'kill -INT $!; wait' EXIT
until (: <>/dev/tcp/127.0.0.1/$port) 2>/dev/null; do kill -0 $! || exit; sleep 0.02; done
curl -sSf http://127.0.0.1:$port/hostname >/dev/null && echo answered"""
CLIENT = f"docker -H ssh://root@{NODES['server1']}"
COMPOSE = f"docker -H ssh://root@{daily_clusters.COMPOSE_MACHINE['compose']} compose"
FIND_WEB = f"{CLIENT} service ps --no-trunc -f desired-state=running {WEB}"
FIND_WEB = f"set -- $({FIND_WEB} --format '{{{{.Node}}}} {{{{.Name}}}}.{{{{.ID}}}}')"


@dataclass(frozen=True)
class Selection:
    """What to measure: see the options in __main__.py."""

    rows: Sequence[str]
    sizes: Sequence[str]
    delay_ms: Sequence[int]
    rounds: int | None
    services: int
    deadline: float  # of `time.monotonic`


@dataclass(frozen=True)
class Row:
    """A command of nodeagent, and what a user would type instead."""

    key: str  # for --rows
    title: str
    ours: str
    docker: str  # "" if Docker has nothing like it
    has_worked: Callable[[Side, str], bool]  # is given the command's output
    exit_codes: Sequence[int] = (Exit.OK,)
    is_repeatable: bool = True
    ends_with_output: bool = False  # what it does afterwards is not timed


class Usage(NamedTuple):
    """What a command has taken."""

    clock_s: float
    laptop_s: float  # processor time
    machines_s: float  # processor time, with all their other work
    memory_mb: float  # the peak of its largest process on the laptop


ROW_KEYS = (
    *("first", "unchanged", "ps", "ps-wide", "status", "exec", "logs", "logs-many", "tunnel"),
    *("diagnose", "push", "update", "rollback", "undeploy"),
)


# -- The rows


def small_rows() -> list[Row]:
    short = _short_rows(STACK, STACK_SERVICES, LOG_LINES)
    return _around_stack(short, STACK, _runs, compose=f"{COMPOSE} -f {STACK}.yaml")


def large_rows(count: int, lines: int) -> list[Row]:
    wide = Row(
        "ps-wide",
        "`ps` of the service with many variables",
        f"nodeagent ps demo {WIDE}",
        f"{CLIENT} service ps {WIDE}",
        _prints(f"{WIDE}.{WIDE_TASKS * count} "),
    )
    # The pending tasks are a fault.
    short = [
        replace(row, exit_codes=(Exit.BLOCKED, Exit.WAITING)) if row.key == "diagnose" else row
        for row in _short_rows(LARGE_STACK, count, lines)
    ]
    return _around_stack([wide, *short], LARGE_STACK, partial(_is_specified, count))


def _short_rows(stack: str, count: int, lines: int) -> list[Row]:
    """Return the commands that change nothing, for a cluster that has this stack."""
    logs = f"{CLIENT} service logs --timestamps --tail"
    forward = f"ssh -N -L $port:127.0.0.1:{WEB_PORT} root@$1"
    return [
        Row(
            "ps", "`ps`", "nodeagent ps demo", f"{CLIENT} service ls", _prints(f"{stack}_s", count)
        ),
        Row("status", "`status`", "nodeagent status demo", f"{CLIENT} node ls", _prints("worker1")),
        Row(
            "exec",
            "`exec`",
            f"nodeagent exec demo {WEB} -- echo inside",
            f"{FIND_WEB}; ssh root@$1 docker exec $2 echo inside",
            _prints("inside"),
        ),
        Row(
            "logs",
            "`logs`, 30 lines",
            f"nodeagent logs demo {WEB}",
            f"{logs} 30 {WEB}",
            _prints("/shop/cart", 30),
        ),
        Row(
            "logs-many",
            f"`logs`, {LOG_LINES:,} lines",
            f"nodeagent logs demo {CHATTY} --lines {lines}",
            f"{logs} {lines} {CHATTY}",
            _prints("/shop/cart", lines),
        ),
        Row(
            "tunnel",
            "`tunnel`, until its first answer",
            TUNNEL.format(command=f"nodeagent tunnel demo {WEB} 80 --local $port"),
            f"{FIND_WEB}\n{TUNNEL.format(command=forward)}",
            _prints("answered"),
            ends_with_output=True,
        ),
        Row(
            "diagnose",
            "`diagnose demo`",
            "nodeagent diagnose demo",
            "",
            _prints(f"{len(NODES)} machines in"),
            exit_codes=(Exit.OK, Exit.WARNINGS),  # of slow Consul servers, on a busy computer
        ),
        Row("push", "`push` with nothing to do", "nodeagent push demo", "", _prints("nothing")),
    ]


def _around_stack(
    rows: Sequence[Row], stack: str, has: Callable[[str, Side], bool], compose: str = ""
) -> list[Row]:
    """Return these rows after a stack's deployment, and before its update and removal.

    `has` tells whether a side has a release of the stack, or none for "".
    """

    def row(key: str, title: str, release: str, ours: str, docker: str = "up --wait") -> Row:
        return Row(
            key,
            title,
            f"RELEASE={release} nodeagent {ours}",
            compose and f"RELEASE={release} {compose} {docker}",
            lambda side, _: has(release, side),
            is_repeatable=False,
        )

    def is_unchanged(_: Side, said: str) -> bool:
        is_ours = ": unchanged" in said or "No service changes." in said  # in 0.7.0, and later
        return is_ours or ("Running" in said and "Start" not in said)

    deploy = f"deploy demo {stack}.yaml"
    unchanged = row("unchanged", "`deploy`, unchanged", "1", deploy)
    return [
        row("first", "`deploy`, new stack", "1", deploy),
        replace(unchanged, has_worked=is_unchanged, is_repeatable=True),
        *rows,
        row("update", "`deploy`, one service changed", "2", deploy),
        row("rollback", "`rollback`", "1", f"rollback demo {stack} --yes"),
        row("undeploy", "`undeploy`", "", f"undeploy demo {stack} --yes", "down"),
    ]


def _prints(words: str, least: int = 1) -> Callable[[Side, str], bool]:
    return lambda _, said: said.count(words) >= least


def _runs(release: str, side: Side) -> bool:
    """Whether the healthy containers of STACK are those of this release."""
    filters = f"-f name=^{STACK} -f health=healthy"
    ask = f"docker ps {filters} --format '{{{{.Label \"{RELEASE_LABEL}\"}}}}'"
    labels = "\n".join(cluster.on_all(side.machines, ask)).split()
    return sorted(labels) == _labels(release, STACK_SERVICES)


def _is_specified(count: int, release: str, side: Side) -> bool:
    """Whether the services of LARGE_STACK are those of this release."""
    template = f'{{{{index .Spec.TaskTemplate.ContainerSpec.Labels "{RELEASE_LABEL}"}}}}'
    ask = f"docker service ls -qf name={LARGE_STACK}_ | xargs -r docker service inspect"
    labels = side.machines[0].sh(f"{ask} -f '{template}'").split()
    return sorted(labels) == _labels(release, count)


def _labels(release: str, count: int) -> list[str]:
    return [*"0" * (count - 1), release] if release else []


# -- Taking turns


def measure(lab: Lab, selection: Selection) -> Iterator[Table]:
    """Yield each table whenever it has more values, the small cluster's first."""
    with daily_clusters.started(lab, with_others=SMALL in selection.sizes) as sides:
        if SMALL in selection.sizes:
            daily_clusters.write_stack(sides.ours)
            daily_clusters.write_stack(sides.released)
            for delay_ms in selection.delay_ms:
                table = Table(f"{DAILY}, small cluster, {link_name(delay_ms)}", "In seconds.")
                with delayed_link.laptop_network(lab, delay_ms) as network:
                    for _ in take_turns(table, small_rows(), sides, network, selection):
                        yield table
        for machine in (*sides.released.machines, *sides.compose.machines):
            machine.kill()
        yield from _measure_large(lab, sides, selection)


def _measure_large(lab: Lab, sides: Sides, selection: Selection) -> Iterator[Table]:
    growth = Table(
        f"{DAILY}, at ten times the size",
        "Processor time in seconds, and peak memory in MB, of the column `next` without delay.",
    )
    for size, divisor in ((TENTH, 10), (LARGE, 1)):
        if size not in selection.sizes or time.monotonic() > selection.deadline:
            continue
        count = selection.services // divisor
        try:
            daily_clusters.grow(sides.ours, count)
        except LabError as error:
            growth.failures.append(f"The size {size}: {str(error).splitlines()[0]}")
            yield growth
            continue
        rows = large_rows(count, LOG_LINES // divisor)
        for delay_ms in selection.delay_ms if size == LARGE else [0]:
            about = f"In seconds, with {count} services, {count} volumes and {10 * count:,} tasks."
            table = Table(f"{DAILY}, large cluster, {link_name(delay_ms)}", about)
            if size == TENTH:
                table.failures = growth.failures
            with delayed_link.laptop_network(lab, delay_ms) as network:
                for row, usage in take_turns(table, rows, sides, network, selection, size):
                    if size == LARGE:
                        yield table
                    if not delay_ms:
                        _add_growth(growth, row, size, usage)
                        yield growth


def _add_growth(table: Table, row: Row, size: str, usage: Usage | None) -> None:
    if usage is None:
        return
    for quantity, value in (
        ("processor time, your computer", usage.laptop_s),
        ("processor time, all nodes", usage.machines_s),
        ("memory, your computer", usage.memory_mb),
    ):
        table.add(f"{row.title}: {quantity}", size, value)
        table.add_ratios(f"{row.title}: {quantity}", [(LARGE, TENTH)])


def take_turns(
    table: Table,
    rows: Sequence[Row],
    sides: Sides,
    network: Path,
    selection: Selection,
    size: str = SMALL,
) -> Iterator[tuple[Row, Usage | None]]:
    """Fill the table, and yield after each command; with its usage, if it is of the column NEXT.

    A command that fails is noted in the table, and the next one follows.
    """
    for row in rows:
        # The other rows need the stack, and the next table needs a cluster without it.
        if row.key not in (*selection.rows, "first", "undeploy"):
            continue
        turns = _turns(row, sides, size)
        began = time.monotonic()
        for _ in range((selection.rounds or ROUNDS) if row.is_repeatable else 1):
            with tempfile.TemporaryDirectory(dir="/tmp", ignore_cleanup_errors=True) as runtime:
                for column, side in [*turns.items()]:
                    left_s = min(selection.deadline - time.monotonic(), COMMAND_S)
                    if left_s < 1:
                        table.failures.append(f"The time was up at {row.title}.")
                        yield row, None
                        return
                    laptop = replace(side.laptop, network=network)
                    laptop.typed_before = f"export XDG_RUNTIME_DIR={runtime}\n"
                    try:
                        if column in (NEXT, RELEASED_NEXT) and FIRST not in turns:
                            laptop.must("nodeagent logs demo >/dev/null")  # logs in to each node
                        usage = _turn(row, column, replace(side, laptop=laptop), left_s)
                    except (LabError, AssertionError) as error:
                        print(error, file=sys.stderr)
                        table.failures.append(
                            f"{row.title}, {column}: {str(error).splitlines()[0]}"
                        )
                        del turns[column]
                        yield row, None
                    else:
                        _add(table, row, column, usage.clock_s)
                        yield row, usage if column == NEXT else None
            if not selection.rounds and time.monotonic() - began > ROW_S[size]:
                break


def _turns(row: Row, sides: Sides, size: str) -> dict[str, Side]:
    """Return the side of each column that a row has. NEXT directly follows FIRST."""
    turns = {}
    if row.docker and size != TENTH:
        turns[DOCKER] = sides.compose if COMPOSE in row.docker else sides.ours
    if size == SMALL:
        if row.is_repeatable:
            turns[RELEASED] = sides.released
        turns[RELEASED_NEXT] = sides.released
        if row.is_repeatable:
            turns[FIRST] = sides.ours
    return {**turns, NEXT: sides.ours}


def _turn(row: Row, column: str, side: Side, timeout_s: float) -> Usage:
    """Time a row's command for one column; raises LabError unless it has had its effect."""
    command = row.docker if column == DOCKER else row.ours
    stopwatch = shlex.join(["bash", "-c", STOPWATCH, "bash", f"{timeout_s:.0f}", command])
    (side.laptop.home / "usage").unlink(missing_ok=True)
    before_s = _processor_s(side)
    with contextlib.redirect_stdout(None):
        code, began, ended, *used = map(float, side.laptop.must(stopwatch).split()[:-2])
    machines_s = _processor_s(side) - before_s
    out, err = side.laptop.home / "out", side.laptop.home / "err"
    said = out.read_text("utf-8") + err.read_text("utf-8")
    if code not in row.exit_codes:
        raise LabError(f"it ended with exit code {code:.0f}.\n{said[-2000:]}")
    if not row.has_worked(side, said):
        raise LabError(f"it did not have its effect.\n{said[-2000:]}")
    if row.ends_with_output:
        ended = out.stat().st_mtime
    user_s, system_s, peak_kib = used
    return Usage(ended - began, user_s + system_s, machines_s, peak_kib * 1024 / 1e6)


def _processor_s(side: Side) -> float:
    return sum(host.processor_s(machine.cgroup) for machine in side.machines)


def _add(table: Table, row: Row, column: str, clock_s: float) -> None:
    table.rows.setdefault(row.title, {each: [] for each in COLUMNS})
    table.add(row.title, column, clock_s)
    table.add_ratios(row.title, RATIOS)
