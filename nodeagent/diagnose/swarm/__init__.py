"""The checks `swarm.*`: of this node's membership, its overlay networks, and the backups."""
