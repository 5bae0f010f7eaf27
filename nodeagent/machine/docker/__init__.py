"""The Docker Engine: its API, its executable, its files, and image registries."""
