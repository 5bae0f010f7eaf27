"""Services that refer to the cluster's store."""

from nodeagent.machine.image_store.references import directory_path, image_reference
from nodeagent.machine.swarm.services import STACK_LABEL
from tests.unit.simulation.orchestrator import listed_service

A, B, C = (f"sha256:{letter * 64}" for letter in "abc")


def spec(image="", directory="", *, constraints=(), name="shop_web"):
    container = {"Image": image_reference(name, image) if image else "caddy:2"}
    if directory:
        source = directory_path(directory)
        container["Mounts"] = [{"Type": "bind", "Source": source, "Target": "/s", "ReadOnly": True}]
    template = {"ContainerSpec": container, "Placement": {"Constraints": list(constraints)}}
    return {"Name": name, "Labels": {STACK_LABEL: name.partition("_")[0]}, "TaskTemplate": template}


def run_only(world, *specs):
    """Replace the Swarm's services by one with this spec and previous spec, or by none."""
    [swarm] = world.swarms.values()
    swarm.orchestrator.services.clear()
    if specs:
        swarm.orchestrator.services[specs[0]["Name"]] = listed_service(*specs)
