"""The agent: the program that runs as root on every node, for as long as the node is up."""
