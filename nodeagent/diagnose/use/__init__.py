"""The checks `use.*`, which try what a node is for: to start containers and serve their ports."""
