"""Takes a node out of its cluster, or out of the role or the name that it had there."""
