"""The parsers of the kernel's tables, on rows as the kernel prints them."""

from __future__ import annotations

from ipaddress import IPv4Network, ip_address

import pytest

from nodeagent.machine.linux import proc
from nodeagent.machine.linux.proc import MountEntry, mounted_at_boot, parse_mount_table
from nodeagent.machine.linux.proc_net import Route, Socket, parse_routes, parse_sockets

ID = "4f" * 32


def test_escapes_in_mount_points_are_decoded_once() -> None:
    table = "none /mnt/a\\040b\\011c\\134040\u00a0d tmpfs rw,size=4k 0 0\nnone /mnt/cut-off"
    assert parse_mount_table(table) == [
        MountEntry("/mnt/a b\tc\\040\u00a0d", "tmpfs", ["rw", "size=4k"])
    ]


def test_fstab_mounts_neither_comments_nor_swap_nor_noauto_at_boot() -> None:
    fstab = """
      # UUID=0 /old ext4 defaults
      UUID=1\t/my\\040data ext4 defaults 0 2
    UUID=2 /without-options ext4
    UUID=3 /spare ext4 ro,noauto 0 0
    UUID=4 none swap sw 0 0
    """
    assert mounted_at_boot(fstab) == ["/my data", "/without-options"]


def test_routes_are_parsed_without_the_heading_and_a_row_that_is_cut_off() -> None:
    table = """\
Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT
eth0\t00000000\t01000A0A\t0003\t0\t0\t100\t00000000\t0\t0\t0
*\t0C060A0A\t00000000\t0205\t0\t0\t0\tFFFFFFFF\t0\t0\t0
eth0\t00000A0A\t00000000\t0001\t0\t0\t0\t0000F"""
    assert parse_routes(table) == [
        Route("eth0", IPv4Network("0.0.0.0/0"), has_gateway=True, metric=100, is_rejected=False),
        Route("*", IPv4Network("10.10.6.12/32"), has_gateway=False, metric=0, is_rejected=True),
    ]


def test_an_ipv4_peer_of_an_ipv6_socket_has_its_ipv4_address() -> None:
    row = f"  12: {'0' * 24}01000000:9C40 {'0' * 16}FFFF000015060A0A:1538 01 00000000:00000000"
    assert parse_sockets(row) == [
        Socket(ip_address("::1"), 40000, ip_address("10.10.6.21"), 5432, state=1)
    ]


@pytest.mark.parametrize(
    ("text", "service", "unit", "ids"),
    [
        ("0::/system.slice/nginx.service\n", "nginx.service", "nginx.service", []),
        ("3:pids:/\n1:name=systemd:/system.slice/a.service\n0::/\n", "a.service", "a.service", []),
        ("0::/system.slice/udev.service/workers\n", "", "udev.service", []),
        ("0::/user.slice/user@1000.service/app.slice/tmux.scope\n", "", "tmux.scope", []),
        (f"0::/system.slice/docker-{ID}.scope\n", "", f"docker-{ID}.scope", [ID]),
        (f"4:memory:/docker/{ID}\n", "", "", [ID]),
    ],
    ids=["v2", "v1", "delegated", "of-a-user", "driver-systemd", "driver-cgroupfs"],
)
def test_cgroups_name_the_unit_and_the_container_of_a_process(
    text: str, service: str, unit: str, ids: list[str]
) -> None:
    assert proc.own_service(text) == service
    assert proc.innermost_unit(text) == unit
    assert proc.container_ids(text) == ids
