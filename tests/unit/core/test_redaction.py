"""What the filters remove from logs and reports, and how text is shortened."""

import json

import pytest

from nodeagent.core.redaction import LogFilter, Redactor, redact, shorten
from tests.unit.core.log_samples import KEY, ORDINARY_LINES, seeded_lines

UUID = "0b0e6f3a-1111-4222-8333-444455556666"


@pytest.mark.parametrize(
    ("text", "max_length", "expected"),
    [
        ("starting container failed", 25, "starting container failed"),
        ("starting container failed", 24, "starting container …"),
        ("starting container failed", 20, "starting container …"),
        ("starting container failed", 19, "starting …"),
        ("exec failed: no such file", 16, "exec failed …"),
        ('got {"log-driver":"local"}', 16, 'got {"log-drive…'),
    ],
)
def test_words_stay_whole_unless_they_are_most_of_it(
    text: str, max_length: int, expected: str
) -> None:
    assert shorten(text, max_length) == expected


def test_a_log_keeps_its_ordinary_lines() -> None:
    lines = [*ORDINARY_LINES, "", *seeded_lines(2, 2000)]
    assert LogFilter().lines(lines) == lines


@pytest.mark.parametrize(
    ("line", "secret"),
    [
        ("connecting to postgres://shop:{}@db:5432/shop?user=a@b", "hunter2"),
        ("redis://:{}@cache", "12345"),
        ("amqp://shop:{}@queue/", "p@ss@word"),
        ("https://shop:{}@example.com/", "a/b+c="),
        ('{{"url":"mysql://shop@server:{}@db","by":"bob@example.com"}}', "hunter2"),
        ("docker swarm join --token {} 192.0.2.1:2377", "SWMTKN-1-3pu6hszjas19x-7p73s1dx5in4"),
        ("CONSUL_HTTP_TOKEN={}", UUID),
        ("X-Consul-Token: {}", UUID),
        ("GET /v1/kv/a?token={}&stale", UUID),
        ('  "cluster_key": "{}",', f"{'aB3+' * 10}aB3="),
    ],
)
def test_a_log_loses_certain_secrets(line: str, secret: str) -> None:
    coloured = f"{secret[:2]}\x1b[1m{secret[2:]}"
    assert LogFilter().lines([line.format(coloured)]) == [line.format("[redacted]")]


@pytest.mark.parametrize("form", ["{line}", "    {line}", "{n} INFO {line}", '{{"msg":"{line}"}}'])
@pytest.mark.parametrize("size", [1, 3, 100])
def test_a_key_is_removed_however_it_arrives(form: str, size: int) -> None:
    def log(key: list[str]) -> list[str]:
        lines = ["before", *key[:-2], "another thread's line", *key[-2:], KEY[1], "after"]
        return [form.format(n=95 + n, line=line) for n, line in enumerate(lines)]

    lines, log_filter = log(KEY), LogFilter()
    parts = [log_filter.lines(lines[start : start + size]) for start in range(0, len(lines), size)]
    expected = log([KEY[0], *["[redacted]"] * (len(KEY) - 2), KEY[-1]])
    assert [line for part in parts for line in part] == expected


@pytest.mark.parametrize("newline", ["\\n", "\\\\r\\\\n", " ", ""])
def test_a_key_in_one_line_is_removed(newline: str) -> None:
    lines = [f"key={newline.join(KEY)} ok", KEY[1]]
    assert LogFilter().lines(lines) == [f"key={KEY[0]}[redacted]{KEY[-1]} ok", KEY[1]]


def test_a_marker_alone_and_a_certificate_hide_nothing() -> None:
    certificate = [line.replace("PRIVATE KEY", "CERTIFICATE") for line in KEY]
    lines = [*certificate, f"expected {KEY[0]}", *ORDINARY_LINES[:5], *["ok"] * 20, *certificate]
    assert LogFilter().lines(lines) == lines


def test_a_line_cannot_add_another() -> None:
    assert LogFilter().lines(["a\nb", "c"]) == ["a b", "c"]


@pytest.mark.parametrize("lines", [KEY, KEY[2:], KEY[:-1]], ids=["whole", "its-end", "its-start"])
def test_a_report_loses_a_key_of_several_lines(lines: list[str]) -> None:
    lines = [f"app[7]: {line}" for line in lines]
    reports = json.dumps([Redactor().value({"log": lines}), redact("\n".join(lines))])
    assert [line for line in KEY[1:-1] if line in reports] == []
