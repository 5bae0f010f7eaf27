"""What resolv.conf and nsswitch.conf say: texts in, servers out."""

from __future__ import annotations

import pytest

from nodeagent.agent.steps.dns import is_resolved_configured, parse_nameservers


@pytest.mark.parametrize(
    ("text", "servers"),
    [
        pytest.param(None, (), id="no-file"),
        pytest.param("search example\n", (), id="no-server"),
        pytest.param("nameserver 192.0.2.1\nnameserver ::1\n", ("192.0.2.1", "::1"), id="two"),
        pytest.param("nameserver\t192.0.2.1 # a\n", ("192.0.2.1",), id="comment-behind-it"),
        pytest.param("#nameserver 192.0.2.1\n nameserver 192.0.2.2\n", (), id="not-at-the-start"),
        pytest.param("nameserver fe80::1%eth0\n", ("fe80::1%eth0",), id="with-a-zone"),
    ],
)
def test_servers_are_read_as_glibc_reads_them(text: str | None, servers: tuple[str, ...]) -> None:
    assert parse_nameservers(text) == servers


STUB = "nameserver 127.0.0.53\n"
OTHER = "nameserver 192.0.2.1\n"


@pytest.mark.parametrize(
    ("has_stub", "resolv_conf", "nsswitch", "is_asked"),
    [
        pytest.param(True, STUB, "hosts: files dns\n", True, id="by-its-stub"),
        pytest.param(True, STUB, None, True, id="by-its-stub-without-nsswitch"),
        pytest.param(True, OTHER, "hosts: files resolve dns\n", True, id="by-libc"),
        pytest.param(True, OTHER, "hosts:resolve dns\n", True, id="by-libc-without-a-space"),
        pytest.param(True, OTHER, "hosts: dns # resolve\n", False, id="in-a-comment"),
        pytest.param(True, OTHER, "passwd: resolve\nhosts: files dns\n", False, id="bypassed"),
        pytest.param(True, None, None, False, id="no-files"),
        pytest.param(False, STUB, "hosts: resolve\n", False, id="has-not-run-since-boot"),
    ],
)
def test_programs_ask_resolved_by_its_stub_or_by_libc(
    has_stub: bool, resolv_conf: str | None, nsswitch: str | None, is_asked: bool
) -> None:
    answer = is_resolved_configured(has_stub=has_stub, resolv_conf=resolv_conf, nsswitch=nsswitch)
    assert answer is is_asked
