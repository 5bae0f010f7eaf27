"""From power-on to the first container, on droplets of three kinds of image.

Each is a cluster of one, from the user-data that its own release makes. Two releases boot side by
side, so that they meet the same box. Where the time went is read from the agent's timeline and the
journal, which old releases have, too. Who waits for whom shows in a cluster of the lab's machines.
"""

from __future__ import annotations

import contextlib
import json
import re
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, TypeVar

from nodeagent.agent.reporting import record_timeline
from nodeagent.agent.reporting.record_timeline import Boot, Phase
from nodeagent.commands.node import timeline_chart
from nodeagent.core import paths
from tests.lab.clusters import baked_image, cluster
from tests.lab.rig import disk, images
from tests.lab.rig.droplet import Droplet, Region
from tests.lab.rig.host import Waiting, run, wait_until, write_atomically
from tests.lab.rig.lab import Lab
from tests.lab.standins import debian_archive

T = TypeVar("T")

MAX_BOOT_S = 2400  # of a boot
PICTURE = cluster.PROJECT / "docs/bench.svg"
STOCK, WITH_ENGINE, BAKED = IMAGES = ("a stock image", "an Engine in the image", "a baked image")
CLUSTER = "4 nodes in containers"
STOCK_CLUSTER = "4 without an Engine"
KINDS = (CLUSTER, STOCK_CLUSTER, *reversed(IMAGES))  # as they are measured: the quickest first

#: Rows of the picture, each with its words, and the lines of the journal that begin and end it.
SPANS = (
    ("apt lists", "update apt's lists", "^nodeagent: installing docker", "^Building dependency"),
    ("unpack", "fetch and unpack packages", "^Building dependency", "^Setting up"),
    ("set up", "set up packages", "^Setting up", "^nodeagent: fetching|^Cloud-init .* finished"),
    ("program", "get and install nodeagent", "^nodeagent: (fetching|found)", "^start nodeagent.s"),
    ("dockerd", "start the Engine", "^Starting docker.service", "^Started docker.service"),
)
#: A question to the guest agent takes the processor that is measured, so they are few.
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
class Release:
    """A release, and the cluster file of machines that get it."""

    commit: str  # "" for this tree
    file: Path
    data: Mapping[str, Any]

    @property
    def name(self) -> str:
        return self.commit or "now"

    def user_data(self, **changes: object) -> dict[str, str]:
        """What its own `nodeagent user-data` makes, by role."""
        with tempfile.TemporaryDirectory() as scratch:
            Path(scratch, "cluster.yaml").write_text(json.dumps({**self.data, **changes}), "utf-8")

            def nodeagent(words: str) -> str:
                # -I: by PYTHONPATH, this tree's modules would come before its own.
                command = ("env", f"SHIV_ROOT={scratch}", sys.executable, "-I", self.file)
                return run(*command, *words.split(), cwd=Path(scratch)).stdout

            nodeagent("secrets new keys.json")
            roles = ("server",) if changes.get("join") == [] else ("server", "worker")
            verb = "user-data --secrets keys.json cluster.yaml --role"
            return {role: nodeagent(f"{verb} {role}") for role in roles}


@dataclass(frozen=True)
class FirstBoot:
    """How it went; times are in s since power-on."""

    boots: Sequence[Boot]  # each `began` is such a time, too
    container_s: float = 0.0  # after the node was ready

    @property
    def ready_s(self) -> float:
        return max(boot.began + boot.last_s for boot in self.boots)


def image_of(kind: str, region: Region, release: Release) -> Path:
    """The directory of one of IMAGES; the baked one has this release."""
    if kind == STOCK:
        debian_archive.serve_archive(region.lab)
        return debian_archive.image()
    if kind == WITH_ENGINE:
        return disk.debian()

    def bake(part: Path) -> None:
        droplet = region.droplet("to-bake", address="10.10.0.60")
        try:
            droplet.boot()
            droplet.wait_cloud_init()
            droplet.bake(
                baked_image.provisioning(region.lab, droplet, release.data, release.commit), part
            )
        finally:
            droplet.destroy()

    recipe = [disk.debian().name, release.data["agent"], release.data["consul"]]
    return images.stored(f"droplet-baked-{release.name}", recipe, bake)


def of_droplets(kind: str, region: Region, releases: Sequence[Release]) -> list[FirstBoot]:
    """Boot a droplet of one of IMAGES for each release, and have it run a container."""
    alone: dict[str, object] = {"servers": 1, "join": []}
    if kind == BAKED:
        alone["agent"] = {}
    sources = [(image_of(kind, region, each), each.user_data(**alone)) for each in releases]
    first_container = _FIRST_CONTAINER.format(archive=region.lab.serve(images.box_archive()))

    def boot(droplet: Droplet) -> FirstBoot:
        power_on = time.time()
        droplet.boot()
        [ready] = _wait(droplet, str(paths.TIMELINE), _ready_boots)
        droplet.run("sh", "-c", 'sh -ec "$0" >/dev/console 2>&1 &', first_container)
        began, started = _wait(droplet, STARTED, str.split)
        steps = {**_spans(droplet), **ready.steps}
        ready = replace(ready, node="server", began=ready.began - power_on, steps=steps)
        return FirstBoot([ready], float(started) - float(began))

    with ThreadPoolExecutor(len(releases)) as pool, contextlib.ExitStack() as undo:
        droplets = []
        for number, (image, user_data) in enumerate(sources, 61):
            name, address = f"droplet{number}", f"10.10.0.{number}"
            text = user_data["server"]
            droplets.append(region.droplet(name, address=address, user_data=text, image=image))
            undo.callback(droplets[-1].destroy)
        return list(pool.map(boot, droplets))


def of_cluster(kind: str, lab: Lab, release: Release) -> FirstBoot:
    """Boot three servers and a worker in systemd-nspawn, whose processors are not emulated."""
    user_data = release.user_data()
    machines = [
        lab.machine(name, address=address, user_data=user_data[name.rstrip("123")])
        for name, address in {**cluster.SERVERS, **cluster.WORKERS}.items()
    ]
    if kind == STOCK_CLUSTER:
        debian_archive.serve_archive(lab)
        for machine in machines:
            debian_archive.take_engine_out(machine.root)
    power_on = time.time()
    with cluster.ready(machines, MAX_BOOT_S):
        outputs = cluster.on_all(machines, "nodeagent status --wait >&2; nodeagent timeline --json")
    boots = [record_timeline.parse(output)[-1] for output in outputs]
    return FirstBoot([replace(boot, began=boot.began - power_on) for boot in boots])


def _wait(droplet: Droplet, path: str, read: Callable[[str], T]) -> T:
    """Return what `read` makes of a file of the droplet, once that is something."""

    def content() -> T | Waiting:
        text = droplet.try_read(path)
        return text if isinstance(text, Waiting) else read(text)

    return wait_until(content, MAX_BOOT_S, f"{path} of {droplet.name}", POLL_S)


def _ready_boots(text: str) -> list[Boot]:
    return [boot for boot in record_timeline.parse(text) if boot.ready_s]


def _spans(droplet: Droplet) -> dict[str, list[Phase]]:
    """What went on before the agent and alongside it, as steps of a timeline."""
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
        rank = KINDS.index(kind)
        axis_s = rank * 2 * MAX_BOOT_S  # boots that do not overlap have axes of their own
        for boot in first_boot.boots:
            name = f"{kind}, {release}: {boot.node}"
            boots.append(replace(boot, node=name, began=axis_s + boot.began))
    write_atomically(PICTURE, timeline_chart.svg(boots))
