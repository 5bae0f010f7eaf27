"""A first boot refuses a wrong program, and installs an Engine where the image has none."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from nodeagent import paths
from tests.lab import (
    cluster,
    host,
    images,
)
from tests.lab.flavours import flavour
from tests.lab.installation import (
    GO_ON,
    HOLD_APT,
    TOLD,
    assert_nothing_is_installed,
    booted,
    engine_starts,
    refused,
    wait_for,
)
from tests.lab.lab import Lab, Machine


@pytest.fixture(scope="module")
def data(lab: Lab) -> dict[str, Any]:
    """The cluster file of a cluster of one; its agent comes as the file of a release."""
    return cluster.cluster_file(lab, cluster="ways", servers=1, join=[])


def test_a_program_with_a_wrong_digest_is_not_run(lab: Lab, data: dict[str, Any]) -> None:
    served = lab.http_root / "other.pyz"
    served.write_text("import pathlib\npathlib.Path('/root/it-was-run').touch()\n")
    url, wrong = f"{lab.url}/other.pyz", "f" * 64
    with booted(
        lab, "ways-wrong", "10.10.0.41", {**data, "agent": {"url": url, "sha256": wrong}}
    ) as machine:
        sentence = refused(machine)
        assert f"{url} has the sha256 {cluster.digest(served)}, not {wrong}" in sentence
        assert "nothing of it was run (correct agent.url or agent.sha256" in sentence
        assert machine.run("test", "-e", "/root/it-was-run", check=False).returncode == 1
        assert_nothing_is_installed(machine)


@pytest.fixture
def held(lab: Lab, data: dict[str, Any]) -> Iterator[Machine]:
    """A machine without an Engine, whose agent has done all that it can while apt is held."""
    machine = lab.machine(
        "ways-plain", address="10.10.0.48", user_data=cluster.user_data(data, "server")
    )
    try:
        plain = flavour("trixie")
        inside = ("chroot", machine.root, "env", "-i", "PATH=/usr/sbin:/usr/bin:/sbin:/bin")
        host.run(*inside, "dpkg", "--purge", *plain.packages, timeout_s=60)
        served = lab.serve(images.repository(plain.packages, plain.suite))
        for path in (machine.root / "etc/apt/sources.list.d").iterdir():
            path.unlink()
        (machine.root / "etc/apt/sources.list").write_text(f"deb [trusted=yes] {served} ./\n")
        machine.write("/usr/local/bin/hold-apt", HOLD_APT, 0o755)
        machine.write("/etc/dpkg/dpkg.cfg.d/hold", "pre-invoke=/usr/local/bin/hold-apt\n")
        machine.boot()
        wait_for(machine, "access", "done")
        host.wait_until(cluster.inside(machine, "/run/held").exists, 60, "apt to be held")
        yield machine
    finally:
        machine.destroy()


def test_a_machine_without_an_engine_gets_one_while_consul_elects(held: Machine) -> None:
    assert "apt" in wait_for(held, "engine", "waiting")["sentence"]
    said = held.run("nodeagent", "diagnose", check=False, timeout_s=60).stdout
    assert "apt to install" in " ".join(said.split()), said
    assert "BROKEN" not in said, said
    held.sh(f"touch {GO_ON}")
    cluster.wait_ready([held])
    assert held.wait_cloud_init()["errors"] == []
    assert engine_starts(held) == 1
    assert "E: " not in held.read(TOLD), "apt took what it was asked at first"
    assert "blocked" not in held.journal("nodeagent")
    assert len(cluster.swarm_nodes(held)) == 1, "the Engine's client has come with it"


def test_a_server_without_security_on_other_ports_and_with_another_domain(
    lab: Lab, data: dict[str, Any]
) -> None:
    keys = {
        "security": "off",
        "swarm": {"mode": "native"},
        "domain": "cluster",
        "consul": {**data["consul"], "port_offset": 1000},
    }
    with booted(lab, "ways-other", "10.10.0.49", {**data, **keys}) as machine:
        cluster.wait_ready([machine])
        assert machine.sh(f"stat -c %a {paths.STATE}") == "700"
        assert (
            machine.sh("curl -sSf -X PUT -d x http://127.0.0.1:9500/v1/kv/without-token") == "true"
        )
        assert machine.sh("ss -Hltn 'sport = :8500'") == ""
        assert machine.sh("getent hosts consul.service.cluster").split()[0] == machine.address
