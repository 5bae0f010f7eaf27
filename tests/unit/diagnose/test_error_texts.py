"""All of diagnose's tables take an error of a system call for the same fault."""

from __future__ import annotations

import re

import pytest

from nodeagent.core import error_texts
from nodeagent.diagnose.limits import counters
from nodeagent.diagnose.services import failed_task
from nodeagent.diagnose.services.logs import trouble_in_log
from nodeagent.diagnose.use import start

# For each fault: the kind of a task's error, the kind of a task's log line, and words of the cause
# for a daemon.
DISK = ("node-limit-space", "log-no-space")
FILES = ("node-limit", "log-limit-reached")
PROCESSES = ("node-limit", "log-limit-reached")
MEMORY = ("node-limit", "log-out-of-memory")


@pytest.mark.parametrize(
    ("text", "fault", "limit"),
    [
        ("write /data/x: no space left on device", DISK, "space"),
        ("write /data/x: Disk quota exceeded", DISK, None),  # no limit in the table is a quota
        ("runtime: failed to create new OS thread (have 5 already)", PROCESSES, "tasks"),
        ("runtime/cgo: pthread_create failed", PROCESSES, "tasks"),
        ("fork/exec /usr/sbin/runc: resource temporarily unavailable", PROCESSES, "tasks"),
        ("accept: Too many open files", FILES, "open-files"),
        ("open: No file descriptors available", FILES, "open-files"),
        ("mmap: cannot allocate memory", MEMORY, "maps"),
    ],
)
def test_every_table_recognises_the_error(
    text: str, fault: tuple[str, str], limit: str | None
) -> None:
    task_kind, log_kind = fault
    of_task = next(each for each in failed_task.NODE_LIMITS if re.search(each.pattern, text))
    assert of_task.kind == task_kind
    in_log = trouble_in_log([text])
    assert in_log.kind == log_kind
    assert start._FAULT_OF_NODE.search(text)
    limits = [error.kind for error in counters._parse_errors(text, "", "")]
    assert limit in limits if limit else limits == []


@pytest.mark.parametrize(
    "text", ["Could not locate Gemfile", "unable to create session key: disk quota exceeded"]
)
def test_a_similar_text_is_neither_a_full_disk_nor_a_lack_of_open_files(text: str) -> None:
    assert trouble_in_log([text]) is None


def test_a_keyword_is_the_longest_literal_text_of_an_alternative() -> None:
    patterns = [r"can.?(no)?t fork|\bEMFILE\b", r"(a|(b|c)).{0,80}no spaces?"]
    assert error_texts.keywords(patterns) == {"t fork", "emfile", "no space"}


def test_no_keyword_of_the_limits_is_in_an_ordinary_line_of_a_go_stack() -> None:
    line = "goroutine 17 [syscall, locked to thread]: mount.go fork.go clone key"
    assert [word for word in counters.KEYWORDS if word in line] == []
