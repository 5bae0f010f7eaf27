"""The first program: what runs as root on every node, for as long as the node does."""
