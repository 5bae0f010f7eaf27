"""Restores the VXLAN forwarding (FDB) entries that the Engine loses from overlay networks."""
