"""What only a machine with a kernel, a GRUB and a metadata service of its own can show."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.rig import disk, images
from tests.lab.rig.droplet import Droplet, Region, wait_ready
from tests.lab.rig.host import Waiting
from tests.lab.rig.lab import Lab

ADDRESS = "10.10.0.61"


@pytest.fixture(scope="module")
def data(lab: Lab) -> dict[str, Any]:
    """The cluster file of a cluster of one; agent and Consul come over HTTP."""
    return cluster.cluster_file(lab, cluster="droplets", servers=1, join=[])


ON = "memory and swap accounting on (cgroup v2)"


def kernel_message(status: dict[str, Any]) -> str:
    """What the step `kernel` says."""
    return str(status["steps"]["kernel"]["sentence"])


@pytest.fixture
def stock(lab: Lab, region: Region) -> Iterator[Droplet]:
    """A worker of 512 MB, made of a stock image with user-data, ready."""
    server_address = "10.10.0.63"
    file = cluster.cluster_file(lab, cluster="small", servers=1, join=[server_address])
    droplet = region.droplet(
        "small", address=ADDRESS, user_data=cluster.user_data(file, "worker"), memory_mib=512
    )
    try:
        with cluster.ready(cluster.make(lab, file, {"server-small": server_address})):
            droplet.boot()
            wait_ready(droplet)
            yield droplet
    finally:
        droplet.destroy()


def test_a_stock_droplet_of_512_mb_becomes_a_worker_with_memory_to_spare(stock: Droplet) -> None:
    result = stock.wait_cloud_init()
    assert_a_third_of_the_memory_is_left(stock)
    assert (result["datasource"], result["errors"]) == ("DataSourceDigitalOcean", [])
    asked = stock.sh(
        "curl -sS http://169.254.169.254/metadata/v1/interfaces/private/0/ipv4/address"
    )
    assert asked == ADDRESS
    status = wait_ready(stock)
    assert kernel_message(status) == ON
    info = json.loads(stock.run("docker", "info", "--format", "{{json .}}").stdout)
    assert (info["CgroupVersion"], info["MemoryLimit"], info["SwapLimit"]) == ("2", True, True)
    assert (info["Swarm"]["NodeAddr"], info["Swarm"]["ControlAvailable"]) == (ADDRESS, False)
    assert stock.boots == 1
    assert stock.run("test", "-e", str(paths.GRUB_DROP_IN), check=False).returncode == 1
    assert_a_check_does_not_reach_the_metadata_service(stock)


def assert_a_third_of_the_memory_is_left(droplet: Droplet) -> None:
    """It is left for containers, and nothing was killed for want of memory."""
    total, available = (
        int(line.split()[1]) // 1024
        for line in droplet.read("/proc/meminfo").splitlines()
        if line.startswith(("MemTotal:", "MemAvailable:"))
    )
    print(f"\n{available} of {total} MiB are left")
    print(droplet.sh("ps -eo rss,comm --sort=-rss | head -12"))
    assert "Out of memory" not in droplet.sh("journalctl -k --no-pager")
    assert available > total / 3


#: The web server of a container whose health page is the user-data of the machine below it.
REDIRECT = r"""
mkdir -p /www/cgi-bin
cat > /www/cgi-bin/health <<'END'
#!/bin/sh
printf 'HTTP/1.0 302 Found\r\nLocation: http://169.254.169.254/metadata/v1/user-data\r\n\r\n'
END
chmod +x /www/cgi-bin/health
exec httpd -f -p 80 -h /www
"""


def assert_a_check_does_not_reach_the_metadata_service(droplet: Droplet) -> None:
    """systemd keeps Consul from it, and not the machine's other programs.

    That takes cgroup v2, and BPF maps that systemd could not make in User-Mode Linux.
    """
    archive = droplet.lab.serve(images.box_archive())
    droplet.sh(f"curl -sSf {archive} | docker load")
    droplet.run(
        *("docker", "run", "--detach", "--name=away", "--publish=8085:80"),
        *("--env=SERVICE_NAME=away", "--env=SERVICE_CHECK_HTTP=/cgi-bin/health"),
        *("--env=SERVICE_CHECK_INTERVAL=1s", "--env=SERVICE_CHECK_TIMEOUT=5s"),
        *(cluster.BOX_IMAGE, "sh", "-c", REDIRECT),
    )

    def is_refused() -> bool | Waiting:
        # Not the catalogue, which hears of a check's output minutes later (check_update_interval).
        answer = droplet.sh("curl -sS 127.0.0.1:8500/v1/agent/checks")
        checks = [each for each in json.loads(answer).values() if each["ServiceName"] == "away"]
        [check] = checks or [{"Status": "", "Output": ""}]
        assert check["Status"] != "passing", check
        return "169.254.169.254" in check["Output"] or Waiting(check)

    droplet.wait(is_refused, "a check that was redirected in vain")
    droplet.run("docker", "rm", "--force", "away")


def image_with(name: str, kernel_words: str) -> Path:
    """An image whose owner gave the kernel these words."""

    def change(tree: Path) -> None:
        settings = f'GRUB_CMDLINE_LINUX="{kernel_words}"\n'
        (tree / "etc/default/grub.d/50-owner.cfg").write_text(settings, encoding="utf-8")

    return disk.debian_with(name, kernel_words, change)


def test_one_reboot_turns_memory_accounting_on(region: Region, data: dict[str, Any]) -> None:
    """Also when power is lost before it, while update-grub runs."""
    image = image_with("forgetful", "cgroup_disable=memory")
    text = cluster.user_data(data, "server")
    droplet = region.droplet("forgetful", address=ADDRESS, user_data=text, image=image)

    def is_on() -> bool | Waiting:
        status = droplet.try_read(str(paths.STATUS))
        if isinstance(status, Waiting):
            return status
        said = kernel_message(json.loads(status))
        assert "cannot be turned on" not in said
        return said == ON or Waiting(said)

    try:
        droplet.boot()
        droplet.wait_file(str(paths.GRUB_DROP_IN))
        droplet.kill()
        droplet.boot()
        droplet.wait_boot(2)
        droplet.wait(is_on, "memory accounting")  # the rest of the node is not waited for
        words = droplet.read("/proc/cmdline").split()
        assert {"cgroup_enable=memory", "swapaccount=1"} <= set(words)
        assert "cgroup_disable=memory" not in words
        assert droplet.boots == 2
    finally:
        droplet.destroy()


def test_a_kernel_that_cannot_account_is_told_and_not_rebooted(
    region: Region, data: dict[str, Any]
) -> None:
    words = "systemd.unified_cgroup_hierarchy=0 SYSTEMD_CGROUP_ENABLE_LEGACY_FORCE=1"
    text = cluster.user_data(data, "server")
    image = image_with("legacy", words)
    droplet = region.droplet("legacy", address=ADDRESS, user_data=text, image=image)
    try:
        droplet.boot()
        said = kernel_message(wait_ready(droplet))
        assert said == (
            "memory accounting is off (cgroup hybrid) and cannot be turned on: "
            f"kernel {droplet.sh('uname -r')} supports it only with cgroup v2"
        )
        assert droplet.boots == 1
        swarm = json.loads(droplet.run("docker", "info", "--format", "{{json .Swarm}}").stdout)
        assert (swarm["NodeAddr"], swarm["ControlAvailable"]) == (ADDRESS, True)
    finally:
        droplet.destroy()
