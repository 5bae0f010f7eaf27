"""Pictures of a node."""
