"""Firewall rules for published ports and for the ports of the cluster itself."""
