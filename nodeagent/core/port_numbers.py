"""The ports of the Engine, the Swarm, Consul and the agent, and the fixed addresses on each node.

docs/security.md lists the ports that a firewall has to allow.
"""

from __future__ import annotations

from nodeagent.core import paths

# -- Ports

ENGINE_PORT = 2376  # an Engine of a classic Swarm, with TLS: IANA's `docker-s`
CLASSIC_MANAGER_PORT = 4000  # where managers serve the Docker API for the whole cluster
# These three are Docker's, and the same in every native Swarm:
# https://docs.docker.com/engine/swarm/swarm-tutorial/#open-protocols-and-ports-between-the-hosts
SWARM_MANAGER_PORT = 2377
VXLAN_PORT = 4789  # UDP: what containers on an overlay network send to other machines
ENGINE_GOSSIP_PORT = 7946  # TCP and UDP


def _consul_port_offset() -> int:
    """Return `consul.port_offset` from the copy that `install` makes; the spec needs root."""
    try:
        return int(paths.CONSUL_OFFSET_FILE.read_text("ascii"))
    except (OSError, ValueError):
        return 0


CONSUL_OFFSET = _consul_port_offset()
# Added to Consul's defaults: https://developer.hashicorp.com/consul/docs/install/ports
CONSUL_RPC_PORT = 8300 + CONSUL_OFFSET  # servers only: Raft, and the requests that clients forward
CONSUL_GOSSIP_PORT = 8301 + CONSUL_OFFSET  # TCP and UDP, on every node
CONSUL_HTTP_PORT = 8500 + CONSUL_OFFSET
CONSUL_GRPC_TLS_PORT = 8503 + CONSUL_OFFSET  # on servers since 1.14
CONSUL_DNS_PORT = 8600 + CONSUL_OFFSET
CONSUL_HTTP = f"127.0.0.1:{CONSUL_HTTP_PORT}"
FILES_PORT = 8310  # TCP: the program and Consul's image, for new machines; UDP: port knocking
# UDP. Firewalls have it open for port knocking already, which nftables sees before WireGuard does.
WIREGUARD_PORT = FILES_PORT


# -- Fixed addresses

DNS_ADDRESS = "169.254.53.53"  # for containers; link-local, so no router forwards it

# Where most clouds have their metadata service, DigitalOcean among them
# (https://docs.digitalocean.com/products/droplets/how-to/access-metadata/).
METADATA_ADDRESS = "169.254.169.254"
#: The others are Scaleway's and Alibaba's, as cloud-init has them (DataSourceScaleway, …AliYun).
METADATA_ADDRESSES = (METADATA_ADDRESS, "169.254.42.42", "100.100.100.200")


def consul_ports(offset: int | None) -> tuple[int, int]:
    """Return Consul's RPC and gossip ports for a spec's `consul.port_offset`.

    The constants above cannot be used on the user's computer, or before `install` has saved the
    offset.
    """
    shift = (offset or 0) - CONSUL_OFFSET
    return CONSUL_RPC_PORT + shift, CONSUL_GOSSIP_PORT + shift


def cluster_ports(offset: int | None, *, with_classic: bool = False) -> dict[str, tuple[int, ...]]:
    """Return the ports that nodes use between each other, by protocol, for this Consul offset."""
    rpc, gossip = consul_ports(offset)
    swarm: tuple[int, ...] = (SWARM_MANAGER_PORT,)
    if with_classic:
        swarm = (ENGINE_PORT, SWARM_MANAGER_PORT, CLASSIC_MANAGER_PORT)
    return {
        "tcp": (*swarm, ENGINE_GOSSIP_PORT, rpc, gossip, FILES_PORT),
        "udp": (VXLAN_PORT, ENGINE_GOSSIP_PORT, gossip, WIREGUARD_PORT),
    }
