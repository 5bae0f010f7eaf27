"""The oldest version of the Docker Engine that a node may have."""

from __future__ import annotations

# The oldest Engine this version is tested with; also the first that knows cgroup v2
# (https://docs.docker.com/engine/release-notes/20.10/).
MIN_ENGINE_VERSION = (20, 10)
