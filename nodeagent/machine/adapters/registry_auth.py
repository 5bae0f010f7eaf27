"""Who this machine is to a registry, as `docker login` keeps it in root's ~/.docker/config.json.

Some of these accounts are with other programs, credential helpers. docker-py knows all of that.
"""

from __future__ import annotations

import docker.auth
import docker.errors

from nodeagent.errors import HostError


class Accounts:
    def header(self, image: str) -> str:
        """Return what a pull of this image shows of the account; "" for none."""
        try:
            registry, _ = docker.auth.resolve_repository_name(image)
            account = docker.auth.resolve_authconfig(docker.auth.load_config(), registry)
        except (docker.errors.DockerException, OSError, ValueError) as error:
            raise HostError("read the account for", image, error) from error
        return docker.auth.encode_header(account).decode() if account else ""
