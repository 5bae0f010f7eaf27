"""What machines are made of: root file systems, a Consul binary, image archives; built once.

All of it lies in the *store*, the directory `images/` below `NODEAGENT_LAB_DIR` (default
/var/tmp/nodeagent-lab). `stored` looks there for a file or directory by a hash of its *recipe*,
which is all that its content depends on, and has it built if it is not there. The functions below
`stored` each have a recipe and a `build` of their own.
"""

from __future__ import annotations

import fcntl
import hashlib
import inspect
import io
import json
import os
import re
import shutil
import sys
import tarfile
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from packaging.requirements import Requirement

from tests.lab.rig import versions
from tests.lab.rig.flavours import FLAVOURS, Flavour, apt_options, debian_mirror
from tests.lab.rig.host import LabError, mounts, prepare, remove_tree, run
from tools.lock_wheels import SOURCE_ONLY

DEBIANS_CONSUL = "1.8.7"
_named_consul = versions.consul()
CONSUL_VERSION = versions.version(_named_consul) if _named_consul else DEBIANS_CONSUL
CONSUL_IMAGE = f"nodeagent-lab/consul:{CONSUL_VERSION}"
#: Major and minor, for what differs between Debian's Consul and a named one.
CONSUL_MINOR = tuple(map(int, CONSUL_VERSION.split(".")[:2]))
BOX_IMAGE = "nodeagent-lab/box:1"
SWARM_IMAGE = "nodeagent-lab/swarm:1.2.9"

#: The only Debian release that carries Consul.
CONSUL_SUITE = "bullseye"

#: Units that are masked so that a boot is short, each with the reason why no test needs it.
MASKED: Mapping[str, str] = {
    "apt-daily.service": "there is no mirror inside the lab",
    "apt-daily.timer": "there is no mirror inside the lab",
    "apt-daily-upgrade.service": "there is no mirror inside the lab",
    "apt-daily-upgrade.timer": "there is no mirror inside the lab",
    "dpkg-db-backup.timer": "nothing to back up",
    "fstrim.timer": "the disk is the box's",
    "systemd-tmpfiles-clean.timer": "machines do not live that long",
    "ssh.service": "tests enter through the namespaces",
    "sshd.service": "another name of ssh.service",
    "ssh.socket": "tests enter through the namespaces",
    "sshd-keygen.service": "cloud-init makes host keys as on a real machine",
    "console-getty.service": "nobody sits at the console; its log stays readable",
    "getty-static.service": "a container has no virtual terminals",
    "systemd-firstboot.service": "asks on a terminal, fails without one",
    "systemd-hwdb-update.service": "no hardware",
    "systemd-journal-catalog-update.service": "catalogue texts are not looked at",
    "systemd-update-done.service": "/etc and /var are as fresh as /usr",
    "systemd-pstore.service": "the box's",
    "ldconfig.service": "the build ran it",
    "modprobe@.service": "modules are the box's",
    "systemd-modules-load.service": "modules are the box's",
    "kmod-static-nodes.service": "modules are the box's",
    "dev-hugepages.mount": "not used",
    "sys-kernel-debug.mount": "the box's",
    "sys-kernel-tracing.mount": "the box's",
    "sys-kernel-config.mount": "the box's",
    "sys-fs-fuse-connections.mount": "not used",
    "proc-sys-fs-binfmt_misc.automount": "the box's",
    "systemd-binfmt.service": "the box's",
    "systemd-udev-load-credentials.service": "no devices",
}

#: A unit that makes cgroup v1 writable: nspawn mounts it read-only, and an Engine writes to it.
_CGROUP_UNIT = """\
[Unit]
Description=Lab: make cgroup v1 controllers writable
DefaultDependencies=no
Before=sysinit.target
ConditionPathExists=!/sys/fs/cgroup/cgroup.controllers

[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/bin/sh -c 'for d in /sys/fs/cgroup/*; do mount -o remount,rw,bind "$d" || exit 1; done'

[Install]
WantedBy=sysinit.target
"""

_CLOUD_CFG = """\
# The lab: the seed in /var/lib/cloud/seed/nocloud is the only source, and the network is there.
datasource_list: [NoCloud]
network: {config: disabled}
# Making a locale and three kinds of host key takes longer than the rest of a boot.
locale: C.UTF-8
ssh_genkeytypes: [ed25519]
apt: {preserve_sources_list: true}
"""


def lab_dir() -> Path:
    """Where the lab keeps what it builds and runs: `NODEAGENT_LAB_DIR`."""
    return Path(os.environ.get("NODEAGENT_LAB_DIR", "/var/tmp/nodeagent-lab"))


# -- the store -------------------------------------------------------------------------------


def stored(kind: str, recipe: object, build: Callable[[Path], None], suffix: str = "") -> Path:
    """Return the path in the store of what `build` makes by this recipe; built if it is not there.

    `build(part)` makes a file or a directory at the path `part`, which is renamed when it returns:
    a build that fails or is killed leaves nothing that a later one would take. What `build` raises
    is raised here. Then all of the same kind from other recipes is removed, unless a machine stands
    on it.
    """
    recipe_text = json.dumps(recipe, sort_keys=True, default=str)
    digest = hashlib.sha256(recipe_text.encode()).hexdigest()[:12]
    store = lab_dir() / "images"
    path = store / f"{kind}-{digest}{suffix}"
    if path.exists():
        return path
    store.mkdir(parents=True, exist_ok=True)
    with (store / f".{kind}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if path.exists():  # built by another process while this one waited
            return path
        part = store / f".part-{kind}{suffix}"
        _discard(part)
        build(part)
        part.rename(path)
        same_kind = re.compile(re.escape(kind) + r"-[0-9a-f]{12}" + re.escape(suffix))
        for other in store.iterdir():
            if same_kind.fullmatch(other.name) and other != path and not _in_use(other):
                _discard(other)
    return path


def _discard(path: Path) -> None:
    """Remove a file or a directory, if it is there."""
    if path.is_dir():
        remove_tree(path)
    else:
        path.unlink(missing_ok=True)


def _in_use(path: Path) -> bool:
    """Whether this directory is a layer of a machine's root that is mounted."""
    return any(str(path) in mount.options for mount in mounts() if mount.kind == "overlay")


# -- root file systems -----------------------------------------------------------------------


def rootfs(flavour: Flavour) -> Path:
    """The directory of a flavour's root file system, built if it is not there.

    It has Debian's Engine. Where another one is named to the lab (versions.py) and the flavour
    takes it, this is a copy with that Engine.
    """
    base = debian_rootfs(flavour)
    engine = versions.engine()
    if engine is None or not flavour.takes_engine:
        return base
    programs = versions.engine_programs(engine)
    digests = {
        name: hashlib.sha256(program.read_bytes()).hexdigest() for name, program in programs.items()
    }

    def build(part: Path) -> None:
        run("cp", "--archive", "--reflink=auto", base, part, timeout_s=300)
        versions.install_engine(engine, part)

    recipe = [base.name, digests, inspect.getsource(versions)]
    # Another lab may be running another version.
    return stored(f"{flavour.name}-engine-{flavour.engine}", recipe, build)


def debian_rootfs(flavour: Flavour) -> Path:
    """The directory of a flavour's root file system, as Debian's packages make it.

    The first time takes about 50 s, and 600 MB on the disk.
    """
    # A change of the source of `customise`, even of a comment, builds every flavour anew.
    recipe = [
        flavour.suite,
        flavour.extra_suites,
        flavour.all_packages,
        sorted(MASKED),
        _CGROUP_UNIT,
        _CLOUD_CFG,
        inspect.getsource(customise),
    ]

    def build(part: Path) -> None:
        prepare()
        mirror = debian_mirror()
        packages = ",".join(flavour.all_packages)
        command = ["mmdebstrap", "--variant=minbase", f"--include={packages}"]
        command += [f"--aptopt={option}" for option in apt_options()]
        command += ["--mode=root", "--format=directory", flavour.suite, str(part)]
        command += [mirror.line(suite) for suite in (flavour.suite, *flavour.extra_suites)]
        run(*command, timeout_s=900)
        customise(part)

    return stored(flavour.name, recipe, build)


def customise(root: Path) -> None:
    """Turn a fresh Debian tree into one that boots fast in a container and takes a seed."""
    units = root / "etc/systemd/system"
    for unit in MASKED:
        for wants in units.glob(f"*.wants/{unit}"):
            wants.unlink()
        (units / unit).unlink(missing_ok=True)
        (units / unit).symlink_to("/dev/null")
    (units / "lab-cgroups.service").write_text(_CGROUP_UNIT, encoding="utf-8")
    enabled = {
        "sysinit.target": ["/etc/systemd/system/lab-cgroups.service"],
        "multi-user.target": ["/usr/lib/systemd/system/systemd-networkd.service"],
        "sockets.target": ["/usr/lib/systemd/system/systemd-networkd.socket"],
        "network-online.target": ["/usr/lib/systemd/system/systemd-networkd-wait-online.service"],
    }
    for target, paths in enabled.items():
        wants = units / f"{target}.wants"
        wants.mkdir(exist_ok=True)
        for path in paths:
            link = wants / Path(path).name
            if not link.is_symlink():
                link.symlink_to(path)
    for directory in ("etc/cloud/cloud.cfg.d", "etc/systemd/network", "var/lib/cloud/seed/nocloud"):
        (root / directory).mkdir(parents=True, exist_ok=True)
    (root / "etc/cloud/cloud.cfg.d/99-lab.cfg").write_text(_CLOUD_CFG, encoding="utf-8")
    # Empty, not absent: each machine makes its own at first boot, and the boot is not a
    # systemd "first boot" that would apply presets (machine-id(5)).
    (root / "etc/machine-id").write_text("")
    (root / "var/lib/dbus/machine-id").unlink(missing_ok=True)
    # How the tree was fetched is the box's business.
    (root / "etc/apt/apt.conf.d/99mmdebstrap").unlink(missing_ok=True)
    (root / "etc/hostname").unlink(missing_ok=True)
    for key in (root / "etc/ssh").glob("ssh_host_*"):
        key.unlink()


# -- Consul ----------------------------------------------------------------------------------


def consul_binary() -> Path:
    """Consul's program for the machines: the one that is named to the lab, or Debian's."""
    return versions.consul() or debians_consul()


def debians_consul() -> Path:
    """The program of Consul as Debian 11 built it, fetched and verified by apt.

    Raises `LabError` if Debian 11 has another version by now.
    """

    def build(part: Path) -> None:
        prepare()
        with tempfile.TemporaryDirectory(dir=part.parent, prefix=".part-consul-") as scratch:
            [package] = download(["consul"], CONSUL_SUITE, Path(scratch))
            version = run("dpkg-deb", "--field", package, "Version", timeout_s=20).stdout.strip()
            if not version.startswith(DEBIANS_CONSUL):
                raise LabError(f"{CONSUL_SUITE} has consul {version}, wanted {DEBIANS_CONSUL}")
            # Never onto a root: an unpacked package replaces the /lib link of a merged-/usr tree.
            run("dpkg-deb", "--extract", package, Path(scratch) / "tree", timeout_s=120)
            shutil.move(Path(scratch) / "tree/usr/bin/consul", part)
        part.chmod(0o755)

    return stored("consul-bin", [DEBIANS_CONSUL, CONSUL_SUITE], build)


def repository(packages: Sequence[str], suite: str) -> Path:
    """The directory of a flat package repository (sources.list(5)) with these packages alone."""

    def build(part: Path) -> None:
        prepare()
        part.mkdir()
        entries = []
        with tempfile.TemporaryDirectory(dir=part.parent, prefix=".part-deb-") as scratch:
            for file in download(packages, suite, Path(scratch)):
                name = f"{file.name.partition('_')[0]}.deb"
                control = run("dpkg-deb", "--field", file, timeout_s=20).stdout.strip()
                size_bytes = file.stat().st_size
                digest = hashlib.sha256(file.read_bytes()).hexdigest()
                entries.append(
                    f"{control}\nFilename: ./{name}\nSize: {size_bytes}\nSHA256: {digest}\n"
                )
                shutil.move(file, part / name)
        (part / "Packages").write_text("\n".join(entries), encoding="utf-8")

    # Each list is a kind of its own, or building one would remove another that a lab serves.
    names_digest = hashlib.sha256(" ".join(packages).encode()).hexdigest()[:6]
    return stored(f"packages-{suite}-{packages[0]}-{names_digest}", [*packages, suite], build)


def download(
    packages: Sequence[str], suite: str, scratch: Path, architecture: str = ""
) -> list[Path]:
    """Fetch packages of any suite into the directory `scratch`, and return their files.

    apt checks signature and hashes as for any install. Its state, cache and sources are in
    `scratch`, too: the box's own are not touched. `architecture` is Debian's name for one other
    than the box's. Raises `LabError` if apt does not get a package.
    """
    for directory in ("state/lists/partial", "cache/archives/partial", "got"):
        (scratch / directory).mkdir(parents=True)
    (scratch / "status").write_text("")
    (scratch / "sources.list").write_text(debian_mirror().line(suite) + "\n", encoding="utf-8")
    options = [
        f"Dir::State={scratch}/state",
        f"Dir::State::status={scratch}/status",
        f"Dir::Cache={scratch}/cache",
        f"Dir::Etc::sourcelist={scratch}/sources.list",
        "Dir::Etc::sourceparts=/dev/null",
        "Dir::Etc::preferencesparts=/dev/null",
        "APT::Sandbox::User=root",
    ]
    if architecture:
        options += [f"APT::Architecture={architecture}", f"APT::Architectures={architecture}"]
    apt = ["apt-get", "-q"]
    for option in options:
        apt += ["-o", option]
    run(*apt, "update", timeout_s=300)
    run(*apt, "download", *packages, timeout_s=300, cwd=scratch / "got")
    files = sorted((scratch / "got").glob("*.deb"))
    if len(files) != len(packages):
        raise LabError(f"apt-get download {' '.join(packages)} from {suite} left {files}")
    return files


# -- Python packages -------------------------------------------------------------------------


def wheels(requirements: Sequence[str], python: str) -> Path:
    """A directory with wheels of these requirements and of all that they need.

    They are for machines with this version of Python (`3.11`), and come from where the box's own
    pip is configured to get packages.
    """

    def build(part: Path) -> None:
        pip = [sys.executable, "-m", "pip", "--disable-pip-version-check"]
        from_source = [text for text in requirements if Requirement(text).name in SOURCE_ONLY]
        built = ["--use-pep517", "--no-deps", f"--wheel-dir={part}"]
        run(*pip, "wheel", "--quiet", *built, *from_source)
        download = ["download", "--quiet", f"--python-version={python}", "--only-binary=:all:"]
        directories = [f"--find-links={part}", f"--dest={part}"]
        run(*pip, *download, *directories, *requirements, timeout_s=600)

    return stored("wheels", [sorted(requirements), python], build)


# -- container images ------------------------------------------------------------------------
#
# No Engine is needed to build them: `_write_image` writes the archive that `docker load` takes from
# a *tree*, which has an `_Entry` for each path of the image, without the leading slash.


@dataclass(frozen=True)
class _Entry:
    """One file of an image: it has `content`, or is a `link`, or is a directory without either."""

    content: bytes | None = None
    link: str | None = None
    mode: int = 0o755


_PASSWD = (
    "root:x:0:0:root:/root:/bin/sh\nconsul:x:100:1000::/consul:/bin/sh\n"
    "nobody:x:65534:65534:nobody:/:/bin/false\n"
)
_GROUP = "root:x:0:\nconsul:x:1000:\nnogroup:x:65534:\n"

#: What the official image does with its arguments: `agent …` gets its directories, other commands
#: of Consul's go to consul, and anything else is a program of its own (hashicorp/consul,
#: .release/docker/docker-entrypoint.sh).
_CONSUL_ENTRYPOINT = """\
#!/bin/sh
set -e
if [ "$1" = agent ]; then
    shift
    exec consul agent -data-dir=/consul/data -config-dir=/consul/config "$@"
fi
if consul --help "$1" 2>&1 | grep -q "consul $1"; then
    exec consul "$@"
fi
exec "$@"
"""


_PATH = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"

#: Takes the place of Swarm, where none is named to the lab. The Python of its image runs it, with
#: nothing but the standard library.
SWARM_STANDIN = Path(__file__).parents[1] / "standins/swarm_standin.py"


def consul_image(binary: Path) -> str:
    """The name of the image that has this program of Consul."""
    return f"nodeagent-lab/consul:{versions.version(binary)}"


def consul_archive(binary: Path | None = None) -> Path:
    """The archive of `CONSUL_IMAGE` for `docker load`, or of `consul_image(binary)`.

    A container of it works as one of the official image does.
    """
    image = CONSUL_IMAGE if binary is None else consul_image(binary)
    binary = binary or consul_binary()
    kind = f"consul-{image.rpartition(':')[2]}-image"  # another lab may be serving another version
    size_bytes = binary.stat().st_size
    recipe = [image, _CONSUL_ENTRYPOINT, _busybox_version(), binary.name, size_bytes, 2]

    def build(part: Path) -> None:
        tree = _box_tree()
        tree["bin/consul"] = _Entry(content=binary.read_bytes())
        for path in _libraries(binary):
            # A plain file at the path where the loader looks, whatever links lead there on the box.
            tree[str(path).lstrip("/")] = _Entry(content=path.read_bytes())
        tree["usr/local/bin/docker-entrypoint.sh"] = _Entry(content=_CONSUL_ENTRYPOINT.encode())
        tree["consul/data"] = _Entry()
        tree["consul/config"] = _Entry()
        _write_image(
            part,
            image,
            tree,
            {
                "Entrypoint": ["docker-entrypoint.sh"],
                "Cmd": ["agent", "-dev", "-client", "0.0.0.0"],
                "Volumes": {"/consul/data": {}},
            },
        )

    return stored(kind, recipe, build, ".tar")


def box_archive() -> Path:
    """The archive of `BOX_IMAGE` for `docker load`: busybox with all its applets."""

    def build(part: Path) -> None:
        _write_image(part, BOX_IMAGE, _box_tree(), {"Cmd": ["sh"]})

    return stored("box-image", [BOX_IMAGE, _busybox_version(), 2], build, ".tar")


def write_box_with(path: Path, tag: str, directory: Path, config: Mapping[str, object]) -> None:
    """Write the archive of an image that has busybox, and over it all that is in a directory."""
    tree = _box_tree()
    for file in directory.rglob("*"):
        content = None if file.is_dir() else file.read_bytes()
        mode = file.stat().st_mode & 0o7777
        tree[str(file.relative_to(directory))] = _Entry(content=content, mode=mode)
    _write_image(path, tag, tree, config)


def write_box_for(architecture: str, path: Path, tag: str, programs: Sequence[Path]) -> None:
    """Write the archive of an image for another architecture; `programs` include its busybox."""
    tree = _box_tree()
    for program in programs:
        tree[f"bin/{program.name}"] = _Entry(content=program.read_bytes())
    _write_image(path, tag, tree, {"Cmd": ["sh"]}, architecture)


def swarm_archive() -> Path:
    """The archive of `SWARM_IMAGE` for `docker load`.

    It has the Swarm that is named to the lab (versions.py), or else the stand-in. Like the
    published image, it has the program as /swarm and no shell.
    """
    binary = versions.swarm()
    kind = "swarm-image" if binary else "swarm-standin-image"
    program = (binary or SWARM_STANDIN).read_bytes()

    def build(part: Path) -> None:
        tree = _python_tree(program) if binary is None else {}
        tree["swarm"] = _Entry(content=program)
        tree["tmp"] = _Entry(mode=0o1777)
        # As in docker/swarm-library-image, Dockerfile.
        config = {
            "Entrypoint": ["/swarm"],
            "Cmd": ["--help"],
            "Env": [_PATH, "SWARM_HOST=:2375"],
            "ExposedPorts": {"2375/tcp": {}},
            "Volumes": {"/.swarm": {}},
        }
        _write_image(part, SWARM_IMAGE, tree, config)

    python = [] if binary else [rootfs(FLAVOURS["classic"]).name, inspect.getsource(_python_tree)]
    recipe = [SWARM_IMAGE, hashlib.sha256(program).hexdigest(), python, 1]
    return stored(kind, recipe, build, ".tar")


#: A program for Python that gets another program on its input, imports it, and prints a line for
#: each module that is loaded then: its file, and the compiled one.
_FILES_OF = """
import sys, types
source = types.ModuleType("source")
exec(compile(sys.stdin.read(), "source", "exec"), source.__dict__)
source.arguments().format_help()
import encodings.ascii, encodings.idna, encodings.latin_1, traceback  # imported when needed
for module in [*sys.modules.values()]:
    print(getattr(module, "__file__", None) or "", getattr(module, "__cached__", None) or "")
"""


def _python_tree(program: bytes) -> dict[str, _Entry]:
    """The tree of an image with the classic machines' Python, as far as this program needs it."""
    root = rootfs(FLAVOURS["classic"])

    def output_lines(*command: str, input: str | None = None) -> list[str]:
        """What a command prints that runs in the root file system of these machines."""
        return run("chroot", root, *command, timeout_s=60, input=input).stdout.splitlines()

    tree = {}
    python = str((root / "usr/bin/python3").readlink())
    binaries = [f"/usr/bin/{python}"]
    for line in output_lines("/usr/bin/python3", "-IBSc", _FILES_OF, input=program.decode()):
        source, _, compiled = line.partition(" ")
        if source.endswith(".so"):
            binaries.append(source)
        elif source:
            # Python takes a compiled file in __pycache__ only if its source has the time that is
            # noted in it, and an image keeps no times. In the place of its source it is taken
            # without one (PEP 3147, "Case 4: legacy pyc files").
            compiled_file = root / compiled.lstrip("/")
            if compiled and compiled_file.exists():
                tree[source.lstrip("/") + "c"] = _Entry(content=compiled_file.read_bytes())
            else:
                content = (root / source.lstrip("/")).read_bytes()
                tree[source.lstrip("/")] = _Entry(content=content)
    for line in output_lines("ldd", *binaries):
        binaries += re.findall(r"(/\S+) \(0x", line)
    # The loader is an absolute link, which would lead to the box's own if it were read from here.
    for path, real_path in zip(binaries, output_lines("realpath", *binaries), strict=True):
        tree[path.lstrip("/")] = _Entry(content=(root / real_path.lstrip("/")).read_bytes())
    tree["usr/bin/python3"] = _Entry(link=python)
    return tree


def _busybox_version() -> str:
    prepare()
    return run("dpkg-query", "-W", "-f", "${Version}", "busybox-static", timeout_s=20).stdout


def _box_tree() -> dict[str, _Entry]:
    """The tree of an image with busybox, its applets, and users."""
    busybox = Path("/bin/busybox")
    applets = run(busybox, "--list", timeout_s=20).stdout.split()
    tree = {f"bin/{applet}": _Entry(link="busybox") for applet in applets}
    tree["bin/busybox"] = _Entry(content=busybox.read_bytes())
    tree["etc/passwd"] = _Entry(content=_PASSWD.encode(), mode=0o644)
    tree["etc/group"] = _Entry(content=_GROUP.encode(), mode=0o644)
    tree["etc/nsswitch.conf"] = _Entry(content=b"hosts: files dns\n", mode=0o644)
    for directory in ("root", "tmp", "var/tmp", "dev", "proc", "sys", "run"):
        tree[directory] = _Entry(mode=0o1777 if directory.endswith("tmp") else 0o755)
    return tree


def _libraries(binary: Path) -> Iterator[Path]:
    """The loader and the libraries that a program needs, at the paths where it looks (ldd(1)).

    Raises `LabError` if the box lacks one of them.
    """
    completed = run("ldd", binary, timeout_s=20, check=False)
    if "not a dynamic executable" in completed.stderr:
        return
    for line in completed.stdout.splitlines():
        library = re.search(r"(?:=> )?(/\S+) \(0x", line)
        if library:
            yield Path(library[1])
        elif "not found" in line:
            raise LabError(f"{binary.name} needs a library this box lacks: {line.strip()}")


def _write_image(
    path: Path,
    tag: str,
    tree: Mapping[str, _Entry],
    config: Mapping[str, object],
    architecture: str = "",
) -> None:
    """Write an image of one layer as `docker save` does; the same tree gives the same bytes.

    `config` is what a Dockerfile would say of it: `Cmd`, `Entrypoint`, `Volumes`.
    """
    layer = _layer(tree)
    digest = hashlib.sha256(layer).hexdigest()
    arch = {"x86_64": "amd64", "aarch64": "arm64"}.get(os.uname().machine, os.uname().machine)
    image = {
        "architecture": architecture or arch,
        "os": "linux",
        "created": "1970-01-01T00:00:00Z",
        "config": {"Env": [_PATH], **config},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
        "history": [{"created": "1970-01-01T00:00:00Z", "created_by": "nodeagent lab"}],
    }
    image_bytes = json.dumps(image, sort_keys=True).encode()
    image_name = f"{hashlib.sha256(image_bytes).hexdigest()}.json"
    manifest = [{"Config": image_name, "RepoTags": [tag], "Layers": [f"{digest}/layer.tar"]}]
    with tarfile.open(path, mode="w", format=tarfile.GNU_FORMAT) as tar:
        _add(tar, digest, _Entry())
        _add(tar, f"{digest}/VERSION", _Entry(content=b"1.0", mode=0o644))
        _add(tar, f"{digest}/layer.tar", _Entry(content=layer, mode=0o644))
        _add(tar, image_name, _Entry(content=image_bytes, mode=0o644))
        content = json.dumps(manifest, sort_keys=True).encode()
        _add(tar, "manifest.json", _Entry(content=content, mode=0o644))


def _layer(tree: Mapping[str, _Entry]) -> bytes:
    """The archive of a tree, with the directories that its paths need."""
    parents = {str(parent) for name in tree for parent in Path(name).parents if parent.name}
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w", format=tarfile.GNU_FORMAT) as tar:
        for name in sorted(parents | set(tree)):
            _add(tar, name, tree.get(name, _Entry()))
    return layer.getvalue()


def _add(tar: tarfile.TarFile, name: str, entry: _Entry) -> None:
    info = tarfile.TarInfo(name)  # mtime 0, root, by default
    info.mode = entry.mode
    if entry.link is not None:
        info.type = tarfile.SYMTYPE
        info.linkname = entry.link
        info.mode = 0o777
        tar.addfile(info)
    elif entry.content is not None:
        info.size = len(entry.content)
        tar.addfile(info, io.BytesIO(entry.content))
    else:
        info.type = tarfile.DIRTYPE
        tar.addfile(info)
