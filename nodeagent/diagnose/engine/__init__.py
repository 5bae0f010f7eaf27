"""The checks `eng.*` of the Docker Engine."""
