"""A node whose `python3` is 3.12, as on Ubuntu 24.04. No Debian has it, so it is conda-forge's."""

from __future__ import annotations

from tests.campaigns.rented_machines.owner import Owner
from tests.lab.clusters import cluster
from tests.lab.rig import conda
from tests.lab.rig.host import run
from tests.lab.rig.lab import Machine

PREFIX = "/usr/local/lib/conda"
PYTHON = f"{PREFIX}/bin/python3.12"


def install_python(machine: Machine) -> None:
    """Put it first in the PATH of a machine that is off. cloud-init keeps Debian's Python."""
    run("cp", "--archive", conda.python("3.12").parents[1], f"{machine.root}{PREFIX}")
    (machine.root / "usr/local/bin/python3").symlink_to(PYTHON)


def test_bootstrap_and_user_data_make_nodes(owner: Owner) -> None:
    server = owner.rent("server1", cluster.SERVERS["server1"])
    install_python(server)
    server.boot()
    server.wait_cloud_init(180)
    owner.configure(ports={"cluster": "closed"})
    owner.bootstrap()

    worker = owner.rent("worker1", cluster.WORKERS["worker1"])
    install_python(worker)
    user_data = (owner.laptop.home / "demo/worker.yaml").read_text()
    worker.write("/var/lib/cloud/seed/nocloud/user-data", user_data, 0o600)
    worker.boot()
    cluster.wait_ready([worker])

    owner.deploy(ingress=False)
    owner.wait_service()
    for machine in (server, worker):
        assert machine.sh(f"readlink /proc/{cluster.status(machine)['pid']}/exe") == PYTHON
    owner.laptop.must("nodeagent backup demo --now")
    owner.assert_healthy()
    for machine in (server, worker):
        journal = machine.journal("nodeagent*")
        assert "Traceback" not in journal
        assert "Warning:" not in journal  # such as 3.12's about fork() in a process with threads
