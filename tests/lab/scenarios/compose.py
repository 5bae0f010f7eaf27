"""A Compose file, and Debian's docker-compose, which brings it up from the box."""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Iterator, Mapping
from pathlib import Path

from tests.lab.rig import host, images
from tests.lab.rig.lab import Lab

PORT = 8070

#: `docker stack deploy` runs it on each node. Compose passes over `deploy` and runs it once.
FILE = f"""\
version: "3.8"
services:
  web:
    image: {images.BOX_IMAGE}
    command: httpd -f -p 80
    labels:
      SERVICE_NAME: shop
    ports:
      - {{target: 80, published: {PORT}, mode: host}}
    deploy:
      mode: global
"""


@contextlib.contextmanager
def up(lab: Lab, directory: Path, environment: Mapping[str, str]) -> Iterator[None]:
    """Have the containers of `FILE` for as long as the block runs.

    `environment` says which Engine or manager makes them, as for `docker`. Nothing of the box's own
    goes along: it may name authorities, which Compose would believe in place of these.
    """
    host.prepare(packages={"docker-compose": "/usr/bin/docker-compose"})
    file = directory / "docker-compose.yaml"
    file.write_text(FILE, "utf-8")
    run = functools.partial(
        host.run,
        *("nsenter", f"--net={lab.netns_path}", "--"),
        *("docker-compose", "--project-name=shop", f"--file={file}"),
        env={"PATH": os.environ["PATH"], **environment},
        timeout_s=120,
    )
    run("up", "--detach")
    try:
        yield
    finally:
        run("down", "--timeout=1")
