"""Checks Consul's cluster as this node sees it: its members, its leader, its health."""
