"""Makes archives, and puts them into a store as images."""

import io
import json
import tarfile

from nodeagent.machine.image_store import manifests


def entry(name, content=b"", **fields):
    member = tarfile.TarInfo(name)
    member.size = len(content)
    for key, value in fields.items():
        setattr(member, key, value)
    return member, content


def link(name, target, kind=tarfile.SYMTYPE):
    return entry(name, type=kind, linkname=str(target))


def archive(*entries):
    output = io.BytesIO()
    with tarfile.open(fileobj=output, mode="w") as file:
        for member, content in entries:
            file.addfile(member, io.BytesIO(content))
    return output.getvalue()


def config_of(*layers, architecture="amd64"):
    diff_ids = list(map(manifests.digest_of, layers))
    return json.dumps(
        {"architecture": architecture, "os": "linux", "rootfs": {"diff_ids": diff_ids}}
    )


def put(store, *blobs):
    """Return the last blob's digest."""
    for blob in blobs:
        store.add(manifests.digest_of(blob), [blob])
    return manifests.digest_of(blobs[-1])


def put_image(store, *layers, architectures=("amd64",)):
    put(store, *layers)
    configs = [config_of(*layers, architecture=each) for each in architectures]
    return put(store, *manifests.assemble(configs, store.size))
