"""The desired state of a node: its spec, its secrets, and its Engine's options."""
