"""Disks that droplets boot from: Debian 13 with a kernel and GRUB of its own, built once.

    _tree           mmdebstrap makes Debian as a directory, with what the lab changes in it
    _file_system    mke2fs makes the disk from that directory
    _run_as_init    a virtual machine with the tree's kernel installs GRUB on the disk

Nothing is mounted here and no loop device is used, so a build that is killed leaves only files.
What is built lies in the store of images.py: `debian` gives the directory of a disk, and `overlay`
makes a droplet's own disk on top of it. `debian_sid` and `debian_arm64` are other systems.
"""

from __future__ import annotations

import inspect
import re
import shutil
import tempfile
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from tests.lab.rig import arm64, qemu
from tests.lab.rig.flavours import FLAVOURS, Flavour, apt_options, debian_mirror
from tests.lab.rig.host import LabError, run
from tests.lab.rig.images import stored

FLAVOUR = FLAVOURS["trixie"]
PACKAGES = ("initramfs-tools", "zstd", "e2fsprogs", "qemu-guest-agent")
#: What `bootstrap` would install with apt on a machine with a public address.
_FOR_PUBLIC_ADDRESS = ("nftables", "wireguard-tools")


@dataclass(frozen=True)
class System:
    """What is installed on a disk."""

    name: str  # of its tree in the store
    flavour: Flavour
    architecture: str  # Debian's name
    packages: tuple[str, ...]  # beside the flavour's, the kernel and `PACKAGES`


_STOCK = System("droplet-tree", FLAVOUR, "amd64", ("grub-pc",))
_SID = System(
    "droplet-tree-sid",
    FLAVOURS["sid"],
    "amd64",
    ("grub-pc", "apparmor", "apparmor-profiles", *_FOR_PUBLIC_ADDRESS),
)
_ARM64 = System("droplet-tree-arm64", FLAVOUR, "arm64", _FOR_PUBLIC_ADDRESS)

SIZE_GIB = 8  # sparse: it takes what is written to it
FIRST_SECTOR = 2048  # of 512 bytes; what every partitioning tool chooses. GRUB is stored before it

#: Units that are masked so that an emulated boot is short, each with the reason why none is needed.
MASKED: Mapping[str, str] = {
    "apt-daily.service": "there is no mirror inside the lab",
    "apt-daily.timer": "there is no mirror inside the lab",
    "apt-daily-upgrade.service": "there is no mirror inside the lab",
    "apt-daily-upgrade.timer": "there is no mirror inside the lab",
    "dpkg-db-backup.timer": "nothing to back up",
    "e2scrub_all.timer": "no LVM",
    "e2scrub_reap.service": "no LVM",
    "fstrim.timer": "droplets do not live that long",
    "systemd-tmpfiles-clean.timer": "droplets do not live that long",
    "getty@.service": "nobody sits at the screen",
    "serial-getty@.service": "nobody sits at the console; its log stays readable",
    "grub-common.service": "GRUB need not know of a good boot: there is no other entry",
    "modprobe@drm.service": "there is no screen",
    "systemd-binfmt.service": "no other machine's programs",
    "systemd-hwdb-update.service": "the build ran it",
    "ldconfig.service": "the build ran it",
}

#: A script of the initrd, in place of the one that has udev look for devices: the only one that
#: matters is there at once. Called with `prereqs`, it would name scripts to run first.
_NO_UDEV = """\
#!/bin/sh
[ "$1" = prereqs ] || {}
"""

#: Files of the disk that no package brings: texts by path.
FILES: Mapping[str, str] = {
    "etc/fstab": "/dev/vda1 / ext4 errors=remount-ro 0 1\n",
    # The sources of DigitalOcean's own images, in their order (cloud-init issue 3230).
    "etc/cloud/cloud.cfg.d/99-lab.cfg": (
        "datasource_list: [ConfigDrive, DigitalOcean, NoCloud, None]\n"
        "# Making a locale and three kinds of host key takes longer than the rest of a boot.\n"
        "locale: C.UTF-8\n"
        "ssh_genkeytypes: [ed25519]\n"
        "apt: {preserve_sources_list: true}\n"
    ),
    "etc/default/grub.d/10-lab.cfg": (
        "GRUB_TIMEOUT=0\n"
        "GRUB_TERMINAL=serial\n"
        "GRUB_DISABLE_OS_PROBER=true\n"
        'GRUB_CMDLINE_LINUX_DEFAULT="quiet console=ttyS0 mitigations=off nokaslr"\n'
    ),
    # The modules this machine needs instead of a search for them.
    "etc/initramfs-tools/conf.d/lab": "MODULES=list\nFSTYPE=ext4\n",
    "etc/initramfs-tools/modules": "virtio_pci\nvirtio_blk\next4\n",
    "etc/initramfs-tools/scripts/init-top/udev": _NO_UDEV.format("true"),
    "etc/initramfs-tools/scripts/init-bottom/udev": _NO_UDEV.format(
        'mount -n -o move /dev "$rootmnt/dev"'
    ),
}


#: Installs GRUB, as the first process of a machine with this disk. update-grub names the root by
#: its UUID only if it finds the link that udev would have made.
_GRUB = """\
mkdir -p /dev/disk/by-uuid
ln -s /dev/vda1 "/dev/disk/by-uuid/$(blkid -s UUID -o value /dev/vda1)"
grub-install --target=i386-pc /dev/vda
update-grub
"""


def debian() -> Path:
    """The directory of Debian 13's disk, for `Region.droplet`.

    The first time takes 2 minutes, and 1.5 GB on the box.
    """
    return debian_with("stock", "", None)


def debian_sid() -> Path:
    """The directory of a disk with Debian sid, and its AppArmor profiles."""
    return debian_with("sid", "", None, _SID)


def debian_arm64() -> Path:
    """The directory of a disk with Debian 13 for arm64. It has no GRUB: QEMU loads the kernel."""
    tree = _tree(_ARM64)

    def build(part: Path) -> None:
        part.mkdir()
        _file_system(tree, part / "disk")
        shutil.copy(next(tree.glob("boot/vmlinuz*-arm64")), part / "vmlinuz-arm64")
        shutil.copy(next(tree.glob("boot/initrd*-arm64")), part / "initrd")

    return stored("droplet-arm64", [tree.name, SIZE_GIB], build)


def machine_for(image: Path, memory_mib: int) -> list[str]:
    """The command line of a machine that can boot this image, without disk and network."""
    kernel = image / "vmlinuz-arm64"
    if not kernel.exists():
        return qemu.machine(memory_mib=memory_mib)
    return [
        *qemu.machine(memory_mib=memory_mib, architecture="arm64"),
        *("-kernel", str(kernel), "-initrd", str(image / "initrd")),
        *("-append", "root=/dev/vda1 ro quiet console=ttyAMA0 mitigations=off nokaslr"),
    ]


def debian_with(
    name: str, recipe: object, change: Callable[[Path], None] | None, system: System = _STOCK
) -> Path:
    """The directory of a disk with Debian 13, or another `system`, and a change to it.

    `change` gets the directory that is to be the root, to write files there or run programs by
    chroot. `name` tells the disk from others, and `recipe` has all that `change` depends on.
    """
    tree = _tree(system)

    def build(part: Path) -> None:
        part.mkdir()
        with tempfile.TemporaryDirectory(dir=part.parent, prefix=".part-tree-") as scratch:
            root = tree
            if change:
                root = Path(scratch, "tree")
                run("cp", "-ax", "--reflink=auto", tree, root, timeout_s=600)
                change(root)
            _file_system(root, part / "disk")
            _run_as_init(tree, part / "disk", _GRUB)

    return stored(f"droplet-{name}", [tree.name, SIZE_GIB, _GRUB, recipe], build)


def overlay(base: Path, disk: Path) -> None:
    """Make a disk that begins as the one in the directory `base`, and stores only what differs."""
    base_disk = base / "disk"
    description = run("qemu-img", "info", base_disk, timeout_s=20).stdout
    base_format = re.search(r"^file format: (\S+)$", description, re.MULTILINE)
    assert base_format
    command = ("qemu-img", "create", "-q", "-f", "qcow2", "-F", base_format[1], "-b", base_disk)
    run(*command, disk, timeout_s=20)


def _tree(system: System) -> Path:
    """The system as a directory, with what the lab changes in it."""
    suite = system.flavour.suite
    kernel = f"linux-image-cloud-{system.architecture}"
    packages = (*system.flavour.all_packages, kernel, *PACKAGES, *system.packages)

    def build(part: Path) -> None:
        with tempfile.TemporaryDirectory(prefix="nodeagent-lab-") as files:
            _write_files(Path(files))
            command = ["mmdebstrap", "--variant=minbase", f"--include={','.join(packages)}"]
            command += [f"--aptopt={option}" for option in apt_options()]
            # Before the packages, so that the first initrd is already the lab's.
            command += [f'--setup-hook=cp -r {files}/etc "$1"']
            command += [f"--architectures={system.architecture}", "--skip=check/qemu"]
            command += ["--mode=root", "--format=directory", suite, str(part)]
            execute = arm64.run_emulating if system.architecture == "arm64" else run
            execute(*command, debian_mirror().line(suite), timeout_s=1800)
        _customise(part)

    # A change of the source of `_customise`, even of a comment, builds the tree anew.
    recipe = [suite, packages, sorted(MASKED), FILES, inspect.getsource(_customise)]
    return stored(system.name, recipe, build)


def _write_files(root: Path) -> None:
    for path, text in FILES.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(text, encoding="utf-8")
        (root / path).chmod(0o755 if text.startswith("#!") else 0o644)


def _customise(tree: Path) -> None:
    for unit in MASKED:
        (tree / "etc/systemd/system" / unit).unlink(missing_ok=True)
        (tree / "etc/systemd/system" / unit).symlink_to("/dev/null")
    for unit in ("systemd-networkd", "systemd-resolved"):
        run("systemctl", f"--root={tree}", "enable", unit, timeout_s=30)
    # What each droplet makes for itself, and how the tree was fetched.
    (tree / "etc/machine-id").write_text("")
    for path in ("etc/apt/apt.conf.d/99mmdebstrap", "etc/hostname", "var/lib/dbus/machine-id"):
        (tree / path).unlink(missing_ok=True)
    for key in (tree / "etc/ssh").glob("ssh_host_*"):
        key.unlink()


def _file_system(tree: Path, disk: Path) -> None:
    """Make a disk with one bootable partition, which has the files of the tree."""
    with disk.open("wb") as file:
        file.truncate(SIZE_GIB * 2**30)
    partition_table = f"label: dos\nstart={FIRST_SECTOR}, type=83, bootable\n"
    run("sfdisk", "--quiet", disk, input=partition_table, timeout_s=30)
    partition_kib = SIZE_GIB * 2**20 - FIRST_SECTOR // 2
    # With lazy_itable_init, every droplet would do that work in its first minutes.
    options = f"offset={FIRST_SECTOR * 512},lazy_itable_init=0"
    command = ("mke2fs", "-q", "-F", "-t", "ext4", "-i", "65536", "-E", options, "-d", tree)
    run(*command, disk, f"{partition_kib}k", timeout_s=600)


#: On the console at the end of a script that did not fail.
_DONE = "lab: the script has ended well"


def _run_as_init(tree: Path, disk: Path, script: str) -> None:
    """Boot a disk by its tree's kernel, without GRUB, with a shell script in place of systemd.

    Raises `LabError` with the end of the console if the script fails.
    """
    kernel = next((tree / "boot").glob("vmlinuz*-amd64"))
    initrd = next((tree / "boot").glob("initrd*-amd64"))
    init = (
        "set -eux\nexport PATH=/usr/sbin:/usr/bin:/sbin:/bin\n"
        f"{script}\nsync\nmount -o remount,ro /\n: {_DONE}\npoweroff -ff\n"
    )
    with tempfile.TemporaryDirectory(prefix="nodeagent-lab-") as scratch:
        # The script comes as a second disk, from which the shell reads it: whole sectors.
        script_disk = Path(scratch, "script")
        script_disk.write_text(init + "\n" * (-len(init.encode()) % 512), encoding="utf-8")
        # When a script fails, the first process ends, and the kernel panics. By panic=-1 it then
        # restarts at once, which ends QEMU by -no-reboot.
        kernel_arguments = "root=/dev/vda1 rw quiet console=ttyS0 panic=-1 init=/bin/sh -- /dev/vdb"
        command = [
            *qemu.machine(memory_mib=512),
            *("-no-reboot", "-nic", "none", "-serial", "stdio"),
            *("-kernel", str(kernel), "-initrd", str(initrd)),
            *("-append", kernel_arguments),
            *qemu.disk(disk, "raw"),
            *qemu.disk(script_disk, "raw"),
        ]
        console = run(*command, timeout_s=600).stdout
        if _DONE not in console:
            raise LabError(f"a script on the disk {disk} failed:\n{console[-3000:]}")
