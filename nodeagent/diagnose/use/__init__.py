"""The checks `use.*`, which test what a node is for: starting containers and serving ports."""
