"""Makes a machine from a copy of another one's disk."""

from __future__ import annotations

from tests.lab.rig import host
from tests.lab.rig.lab import Lab, Machine

# What makes a machine another one; the provider writes it when it makes one of a snapshot.
OWN = (
    "etc/hostname",
    "etc/systemd/network/10-host0.network",
    "var/lib/cloud/seed/nocloud/meta-data",
)


def clone(
    lab: Lab, original: Machine, name: str, address: str, *, keeps_name: bool = False
) -> Machine:
    """A new machine, off, with a copy of a running one's disk, its machine-id included."""
    made = lab.machine(name, address=address, flavour=original.flavour)
    own = {path: (made.upper / path).read_text("utf-8") for path in OWN}
    if keeps_name:
        own = {path: text.replace(name, original.name) for path, text in own.items()}
    host.unmount_below(made.directory)
    for there, here in ((original.upper, made.upper), (original.volumes, made.volumes)):
        host.remove_tree(here)
        host.run("cp", "-a", there, here, timeout_s=120)
    for path, text in own.items():
        (made.upper / path).write_text(text, "utf-8")
    return made
