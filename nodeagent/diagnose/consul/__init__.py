"""The checks `consul.*`: of Consul on this node, and of its cluster."""
