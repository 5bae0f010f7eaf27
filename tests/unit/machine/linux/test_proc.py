"""Parsing mount tables and cgroups, with rows as the kernel prints them."""

from __future__ import annotations

import pytest

from nodeagent.machine.linux import proc
from nodeagent.machine.linux.proc import MountEntry, mounted_at_boot, parse_mount_table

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
