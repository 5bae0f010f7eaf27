"""From power-on to the first container, on droplets of three kinds of image.

A server and a worker are switched on together, with an emulated processor each. Where their time
went is read from their agents' timelines and their journals, which old releases have, too.
"""

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, TypeVar

from nodeagent import paths
from nodeagent.agent import timeline
from nodeagent.agent.timeline import Boot, Phase
from nodeagent.commands import timeline_report
from tests.lab import cluster, disk, fleet, images, plain
from tests.lab.droplet import Droplet, Region
from tests.lab.host import Waiting, write_atomically

T = TypeVar("T")

LONGEST_S = 2400  # of a boot
PICTURE = cluster.PROJECT / "docs/bench.svg"
NODES: Mapping[Any, str] = {"server": "10.10.0.61", "worker": "10.10.0.62"}  # addresses by role
STOCK, WITH_ENGINE, BAKED = IMAGES = ("a stock image", "an Engine in the image", "a baked image")
KEYS = {"servers": 1, "join": [NODES["server"]]}  # of the cluster file

#: Rows of the picture, each with its words, and the lines of the journal that begin and end it.
SPANS = (
    ("apt lists", "update apt's lists", "^nodeagent: installing docker", "^Building dependency"),
    ("unpack", "fetch and unpack packages", "^Building dependency", "^Setting up"),
    ("set up", "set up packages", "^Setting up", "^nodeagent: fetching|^Cloud-init .* finished"),
    ("program", "get and install nodeagent", "^nodeagent: (fetching|found)", "^start nodeagent.s"),
    ("dockerd", "start the Engine", "^Starting docker.service", "^Started docker.service"),
)
#: A question to the guest agent takes an emulated processor 50 ms, so they are few.
POLL_S = 5.0
STARTED = "/run/first-container"  # gets the times at which this script began and its container did
_FIRST_CONTAINER = f"""
began=$(date +%s.%N)
curl -sSf {{archive}} | docker load
docker service create --detach --no-resolve-image --constraint node.role==manager \
    {cluster.BOX_IMAGE} httpd -f
until id=$(docker ps --quiet | grep .); do sleep {POLL_S}; done
started=$(docker inspect "$id" | jq -r '.[0].State.StartedAt')
echo "$began $(date +%s.%N --date "$started")" >{STARTED}
"""


@dataclass(frozen=True)
class FirstBoot:
    """How it went; times are in s since power-on."""

    ready_s: float  # of the last node
    container_s: float
    boots: Sequence[Boot]  # each `began` is such a time, too

    @property
    def engine_starts(self) -> list[float]:
        return [len(boot.steps["dockerd"]) for boot in self.boots]


def image_of(kind: str, region: Region, data: Mapping[str, Any]) -> Path:
    """The directory of one of IMAGES; the baked one has the release of this cluster file."""
    if kind == STOCK:
        plain.serve_archive(region.lab)
        return plain.image()
    if kind == WITH_ENGINE:
        return disk.debian()

    def bake(part: Path) -> None:
        droplet = region.droplet("to-bake", address=NODES["server"])
        try:
            droplet.boot()
            droplet.wait_cloud_init()
            droplet.bake(fleet.provisioning(droplet, data), part)
        finally:
            droplet.destroy()

    release = "own" if data["agent"]["sha256"] == cluster.digest(cluster.release()) else "old"
    return images.stored(f"droplet-baked-{release}", [disk.debian().name, data], bake)


def measure(kind: str, region: Region, data: Mapping[str, Any]) -> FirstBoot:
    """Make a cluster with this file from one of IMAGES, and have it run a container."""
    image = image_of(kind, region, data)
    if kind == BAKED:
        data = {**data, "agent": {}}
    first_container = _FIRST_CONTAINER.format(archive=region.lab.serve(images.box_archive()))
    with contextlib.ExitStack() as undo:
        droplets = []
        for role, address in NODES.items():
            user_data = cluster.user_data(data, role)
            droplets.append(region.droplet(role, address=address, user_data=user_data, image=image))
            undo.callback(droplets[-1].destroy)
        power_on = time.time()
        for droplet in droplets:
            droplet.boot()
        boots = [_wait(droplet, str(paths.TIMELINE), _ready_boots)[0] for droplet in droplets]
        server = droplets[0]
        server.run("sh", "-c", 'sh -ec "$0" >/dev/console 2>&1 &', first_container)
        began, started = _wait(server, STARTED, str.split)
        boots = [
            replace(boot, began=boot.began - power_on, steps={**_spans(droplet), **boot.steps})
            for droplet, boot in zip(droplets, boots, strict=True)
        ]
    ready_s = max(boot.began + boot.last_s for boot in boots)
    return FirstBoot(ready_s, ready_s + float(started) - float(began), boots)


def _wait(droplet: Droplet, path: str, read: Callable[[str], T]) -> T:
    """Return what `read` makes of a file of the droplet, once that is something."""

    def content() -> T | Waiting:
        time.sleep(POLL_S)
        text = droplet.glance(path)
        return text if isinstance(text, Waiting) else read(text)

    return droplet.wait(content, path, LONGEST_S)


def _ready_boots(text: str) -> list[Boot]:
    return [boot for boot in timeline.parse(text) if boot.ready_s]


def _spans(droplet: Droplet) -> dict[str, list[Phase]]:
    """What went on before the agent and beside it, as steps of a timeline."""
    journal = droplet.sh("journalctl --boot --output=short-monotonic --no-hostname")
    write_atomically(droplet.lab.logs_dir / f"{droplet.name}.journal", journal)
    lines = re.findall(r"^\[ *([\d.]+)\] \S+: (.*)$", journal, re.MULTILINE)
    return {name: list(_phases(lines, *span)) for name, *span in SPANS}


def _phases(lines: Sequence[tuple[str, str]], words: str, begin: str, end: str) -> Iterator[Phase]:
    began_s = None
    for seconds, line in lines:
        if began_s is None and re.search(begin, line):
            began_s = float(seconds)
        elif began_s is not None and re.search(end, line):
            yield Phase("changing", words, began_s, float(seconds))
            began_s = None


def draw(first_boots: Mapping[tuple[str, str], FirstBoot]) -> None:
    """Write the picture of these, by kind of image and release: one axis for each kind."""
    boots = []
    for (kind, release), first_boot in first_boots.items():
        axis_s = IMAGES.index(kind) * 2 * LONGEST_S  # boots that do not overlap get their own
        for boot in first_boot.boots:
            name = f"{kind}, {release}: {boot.node}"
            boots.append(replace(boot, node=name, began=axis_s + boot.began))
    write_atomically(PICTURE, timeline_report.svg(boots))
