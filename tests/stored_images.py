"""Small images in a real store, and the services and cluster backups that refer to them."""

from __future__ import annotations

import base64
import json
import zlib

from nodeagent.machine.image_store import manifests
from nodeagent.machine.image_store.references import image_reference
from nodeagent.machine.swarm.services import STACK_LABEL, SwarmService
from nodeagent.shared.backups.contents import Backup, BackupManifest
from nodeagent.shared.records.release_records import RELEASE_LABEL


def add_image(store, *layers: bytes) -> str:
    """Add an image with these layers, and return its digest."""
    config = json.dumps({"rootfs": {"diff_ids": list(map(manifests.digest_of, layers))}})
    for layer in layers:
        store.add(manifests.digest_of(layer), [layer])
    blobs = manifests.assemble([config], store.size)
    for blob in blobs:
        store.add(manifests.digest_of(blob), [blob])
    return manifests.digest_of(blobs[-1])


def service_with(image: str, name: str = "shop_web", replicas: int = 1) -> SwarmService:
    spec = {
        "Name": name,
        "Labels": {STACK_LABEL: name.partition("_")[0]},
        "Mode": {"Replicated": {"Replicas": replicas}},
        "TaskTemplate": {"ContainerSpec": {"Image": image_reference(name, image)}},
    }
    return SwarmService({"ID": name, "Spec": spec})


def backup_with(image: str, *of_releases: str, at: float = 0.0, lineage: str = "own") -> Backup:
    """Return a backup with one service, and a stored release for each other image."""
    configs = []
    for number, each in enumerate(of_releases):
        content = json.dumps({"services": {"shop_web": {"spec": service_with(each).spec}}})
        data = base64.b64encode(zlib.compress(content.encode())).decode()
        labels = {RELEASE_LABEL: str(number)}
        configs.append({"Spec": {"Name": f"shop.release-{number}", "Labels": labels, "Data": data}})
    manifest = BackupManifest("id", "demo", at, "server11", "", "", "", lineage=lineage)
    listed = {"service": [service_with(image).data], "config": configs}
    return Backup(manifest, "", "", b"", None, listed)
