"""What an operator does to a node or a cluster."""
