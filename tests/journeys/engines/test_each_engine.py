"""On every Engine that there is, a machine becomes a cluster's node by its user-data alone."""

from __future__ import annotations

import json
from contextlib import AbstractContextManager

import pytest

from nodeagent.core import paths
from nodeagent.core.quantities import version_numbers
from tests.lab.bench import tried_versions
from tests.lab.clusters import cluster
from tests.lab.clusters.classic_cluster import STARTS
from tests.lab.rig.flavours import FLAVOURS
from tests.lab.rig.lab import Lab, Machine

#: The Engine that is left out has the journey classic, and `bookworm` has a later 20.10.
NATIVE = [name for name in FLAVOURS if name != "classic"]


def single_server(lab: Lab, flavour: str) -> AbstractContextManager[list[Machine]]:
    native = cluster.native_on(flavour)
    file = cluster.cluster_file(lab, cluster="single", servers=1, join=[], **native)
    return cluster.ready(cluster.make(lab, file, {"server-one": "10.10.0.91"}, flavour=flavour))


@pytest.mark.parametrize("flavour", NATIVE)
def test_a_stock_machine_becomes_a_node_with_one_start_of_its_engine(
    lab: Lab, flavour: str
) -> None:
    with single_server(lab, flavour) as [machine]:
        options = json.loads(machine.read(str(paths.DAEMON_JSON)))
        assert (options["log-opts"]["max-size"], options["dns"]) == ("10m", ["169.254.53.53"])
        assert int(machine.sh(STARTS)) == 1, "it has waited for its options"
        engine = cluster.status(machine)["steps"]["engine"]["sentence"]
        assert engine.startswith(f"Docker Engine {FLAVOURS[flavour].engine}")
        is_recent = version_numbers(FLAVOURS[flavour].engine) >= (29,)
        assert tried_versions.image_store(machine) == ("containerd" if is_recent else "classic")
        tried_versions.note_gate(machine)
