"""The operations that an operator runs on a node or a cluster, from installation to recovery."""
