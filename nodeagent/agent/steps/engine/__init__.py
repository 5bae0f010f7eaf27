"""The steps that configure the Docker Engine and restart it."""
