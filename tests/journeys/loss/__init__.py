"""Nodes are drained and rebooted, and then the cluster loses its leader, servers and quorum."""
