"""Checks that the packets of overlay networks fit into the MTU of the cluster's interface."""

from __future__ import annotations

from collections.abc import Iterator

from nodeagent.core import paths
from nodeagent.diagnose.engine.daemon_json.read_file import daemon_json_options
from nodeagent.diagnose.network.cluster_address import cluster_interface
from nodeagent.shared.findings import Check, Facts, Finding, warning
from nodeagent.spec.daemon_json import DRIVER_MTU

VXLAN_OVERHEAD_BYTES = 50  # what VXLAN adds to each packet of an overlay network
DEFAULT_UNDERLAY_MTU = 1500  # that the Engine assumes without DRIVER_MTU


def check_mtu(facts: Facts) -> Iterator[Finding]:
    """Find an MTU that is too small for overlay networks, so that big responses hang."""
    name, interface = cluster_interface(facts)
    mtu = interface["mtu"] if interface else 0
    sent_bytes = _assumed_underlay_mtu(facts)
    if mtu and name != "lo" and mtu < sent_bytes:
        yield warning(
            cause=f"{name} carries packets of {mtu} bytes, and overlay networks send {sent_bytes}",
            evidence=(
                f"/sys/class/net/{name}/mtu: {mtu}",
                f"{DRIVER_MTU}: {sent_bytes}, by default or in {paths.DAEMON_JSON}",
                overlay_mtu_advice(mtu),
            ),
            explains=("swarm.overlay",),
        )


def _assumed_underlay_mtu(facts: Facts) -> int:
    """Return the MTU that this Engine assumes for the network underneath its overlay networks."""
    engine_config = daemon_json_options(facts)
    try:
        driver_options = engine_config["default-network-opts"]["overlay"]
        return int(driver_options[DRIVER_MTU])
    except (KeyError, TypeError, ValueError):  # absent, or no number
        return DEFAULT_UNDERLAY_MTU


def overlay_mtu_advice(underlay_mtu: int) -> str:
    """Say how to create an overlay network for an underlay with this MTU."""
    return f"an overlay network fits if it is created with --opt={DRIVER_MTU}={underlay_mtu}"


CHECKS = (
    Check("host.net.mtu", "host", "overlay networks fit into the network's packets", check_mtu),
)
