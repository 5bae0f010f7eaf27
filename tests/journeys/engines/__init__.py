"""A single server on each Debian that the lab has, with its Engine and its Python."""
