"""A signed stand-in for Docker's apt repository, under Docker's host name in the lab's network.

The layout is that of https://docs.docker.com/engine/install/debian/. The packages' names, versions,
relations, paths and scripts follow https://github.com/docker/packaging at bc498253: `control`,
`rules` and `docker-ce.postinst` in pkg/*/deb/, and hack/scripts/gen-deb-changelog.sh.

These differ from the real repository: the signing key and the certificate are the lab's, and the
recommended packages are empty. The binaries are those of the Engine that is named to the lab
(versions.py), and otherwise Debian's, whatever version containerd.io claims.
"""

from __future__ import annotations

import contextlib
import gzip
import hashlib
import shutil
import sys
import tempfile
import zipfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from email.utils import formatdate
from pathlib import Path

from tests.lab.rig import images, versions
from tests.lab.rig.flavours import FLAVOURS
from tests.lab.rig.host import run
from tests.lab.rig.lab import BRIDGE, Lab, Machine
from tests.lab.standins import owners_server
from tests.lab.standins.owners_outside import empty_gpg

HOST = "download.docker.com"
ADDRESS = "198.51.100.20"  # machines reach it by their default route (RFC 5737)
SUITE = "trixie"
POOL = f"dists/{SUITE}/pool/stable/amd64"
INDEX = "stable/binary-amd64/Packages"
#: The key that signs the repository, and one that a test can use in its place.
KEY, OTHER_KEY = "release", "stranger"
KEY_IN_PROGRAM = "site-packages/nodeagent/data/cloud-init/docker.asc"

#: Where Debian's packages have the files that Docker's contain too.
_DEBIANS_FILES = {
    "dockerd": "usr/sbin/dockerd",
    "docker-proxy": "usr/sbin/docker-proxy",
    "docker-init": "usr/bin/tini-static",
    "docker": "usr/bin/docker",
    "containerd": "usr/bin/containerd",
    "containerd-shim-runc-v2": "usr/bin/containerd-shim-runc-v2",
    "ctr": "usr/bin/ctr",
    "runc": "usr/sbin/runc",
    "containerd.service": "usr/lib/systemd/system/containerd.service",
    "init-script": "etc/init.d/docker",
}
_SOCKET = """\
[Unit]
Description=Docker Socket for the API

[Socket]
ListenStream=/run/docker.sock
SocketMode=0660
SocketUser=root
SocketGroup=docker

[Install]
WantedBy=sockets.target
"""
_ADD_GROUP = """\
case "$1" in abort-*) exit 1 ;; esac
if [ "$1" = configure ] && [ -z "$2" ]; then
    getent group docker >/dev/null || groupadd --system docker
fi
"""
#: What dh_installsystemd(1) adds by default: an installation enables and starts the units, an
#: upgrade restarts them, and a removal stops them.
_SCRIPTS = {
    "postinst": """\
[ "$1" = configure ] || exit 0
for unit in $units; do
    deb-systemd-helper unmask $unit >/dev/null || true
    action=update-state
    if deb-systemd-helper --quiet was-enabled $unit; then action=enable; fi
    deb-systemd-helper $action $unit >/dev/null || true
done
[ -d /run/systemd/system ] || exit 0
systemctl --system daemon-reload >/dev/null || true
if [ -n "$2" ]; then action=restart; else action=start; fi
deb-systemd-invoke $action $units >/dev/null || true
""",
    "prerm": """\
if [ "$1" = remove ] && [ -d /run/systemd/system ]; then
    deb-systemd-invoke stop $units >/dev/null || true
fi
""",
    "postrm": """\
if [ "$1" = remove ] && [ -d /run/systemd/system ]; then
    systemctl --system daemon-reload >/dev/null || true
fi
[ "$1" != purge ] || deb-systemd-helper purge $units >/dev/null || true
""",
}


@dataclass(frozen=True, kw_only=True)
class _Package:
    """What a package is built from. Paths have no leading slash; those in etc/ are conffiles."""

    name: str
    version: str  # upstream's, with the epoch
    revision: int = 1
    relations: Mapping[str, str] = field(default_factory=dict)  # fields of deb-control(5)
    files: Mapping[str, Path] = field(default_factory=dict)
    texts: Mapping[str, str] = field(default_factory=dict)
    directories: Sequence[str] = ()
    units: Sequence[str] = ()
    postinst: str = ""  # runs before the units are started

    @property
    def full_version(self) -> str:
        return f"{self.version}-{self.revision}~debian.13~{SUITE}"


@dataclass
class DockerRepository:
    """The repository while the lab serves it."""

    lab: Lab
    directory: Path
    packages: Sequence[_Package]
    gpg: Sequence[str]

    @property
    def engine_version(self) -> str:
        """The newest version of docker-ce that is published, as dpkg lists it."""
        return self.packages[0].full_version

    @property
    def root(self) -> Path:
        return self.directory / HOST / "linux/debian"

    def public_key(self, key: str = KEY) -> str:
        return run(*self.gpg, "--armor", "--export", key).stdout

    def trusting_program(self, program: Path) -> Path:
        """Return a copy of nodeagent's single-file binary, with `KEY` in place of Docker's key."""
        copy = self.directory / program.name
        with program.open("rb") as file:
            copy.write_bytes(file.readline())  # the line with #!
        copy.chmod(0o755)
        with zipfile.ZipFile(program) as old, zipfile.ZipFile(copy, "a") as new:
            key = old.getinfo(KEY_IN_PROGRAM)
            for member in old.infolist():
                content = self.public_key().encode() if member is key else old.read(member)
                new.writestr(member, content, compresslevel=1)
        return copy

    def trust_certificate(self, machine: Machine) -> None:
        """Have a machine that is off accept the lab's certificate for Docker's host name."""
        certificate = (self.directory / "https.crt").read_text("ascii")
        machine.write("/usr/local/share/ca-certificates/docker-stand-in.crt", certificate)
        run("chroot", machine.root, "/usr/sbin/update-ca-certificates", timeout_s=120)

    def publish_update(self) -> None:
        """Add the next revision of docker-ce. As in Docker's index, the earlier one stays."""
        engine = self.packages[0]
        self.packages = (replace(engine, revision=engine.revision + 1), *self.packages)
        self.publish()

    def publish(self, key: str = KEY) -> None:
        """Write the index, sign it with this key, and serve that key beside it."""
        (self.root / POOL).mkdir(parents=True, exist_ok=True)
        index = "\n".join(map(self._add_to_pool, self.packages)).encode()
        suite = self.root / "dists" / SUITE
        (suite / INDEX).parent.mkdir(parents=True, exist_ok=True)
        release = (
            f"Architectures: amd64\nComponents: stable\nDate: {formatdate(usegmt=True)}\n"
            f"Label: Docker CE\nOrigin: Docker\nSuite: {SUITE}\nSHA256:\n"
        )
        for name, content in {INDEX: index, f"{INDEX}.gz": gzip.compress(index, mtime=0)}.items():
            (suite / name).write_bytes(content)
            release += f" {hashlib.sha256(content).hexdigest()} {len(content)} {name}\n"
        (suite / "Release").write_text(release, "ascii")
        signed = run(*self.gpg, f"--local-user={key}", "--clearsign", input=release).stdout
        (suite / "InRelease").write_text(signed, "ascii")
        (self.root / "gpg").write_text(self.public_key(key), "ascii")

    def start(self) -> None:
        def listens(_pid: int) -> bool:
            return bool(self.lab.run("ss", "-Hltn", f"src {ADDRESS}:443").stdout)

        server = (sys.executable, owners_server.__file__, ADDRESS, self.directory)
        self.lab.start("docker-repository", *server, listens=listens)

    def stop(self) -> None:
        self.lab.stop("docker-repository")

    @contextlib.contextmanager
    def unreachable(self) -> Iterator[None]:
        self.stop()
        try:
            yield
        finally:
            self.start()

    @contextlib.contextmanager
    def with_other_key(self) -> Iterator[None]:
        self.publish(OTHER_KEY)
        try:
            yield
        finally:
            self.publish()

    def _add_to_pool(self, package: _Package) -> str:
        """Return the package's paragraph of the index."""
        file = _built(package, self.packages[0].version)
        path = f"{POOL}/{package.name}_{package.full_version.rpartition(':')[2]}_amd64.deb"
        (self.root / path).unlink(missing_ok=True)
        (self.root / path).symlink_to(file)
        return (
            f"{run('dpkg-deb', '--field', file).stdout.strip()}\nFilename: {path}\n"
            f"Size: {file.stat().st_size}\nSHA256: {_digest(file)}\n"
        )


@contextlib.contextmanager
def served(lab: Lab, dockerd: Path | None) -> Iterator[DockerRepository]:
    """Serve the repository with this Engine, or else with Debian's."""
    with contextlib.ExitStack() as undo:
        directory = Path(undo.enter_context(tempfile.TemporaryDirectory()))
        gpg = undo.enter_context(empty_gpg())
        for key in (KEY, OTHER_KEY):
            run(*gpg, "--passphrase=", "--quick-generate-key", key, "rsa2048", "sign", "never")
        _write_certificate(directory)
        repository = DockerRepository(lab, directory, _packages(dockerd), gpg)
        repository.publish()
        lab.run("ip", "address", "replace", f"{ADDRESS}/32", "dev", BRIDGE)
        undo.callback(lab.run, "ip", "address", "del", f"{ADDRESS}/32", "dev", BRIDGE)
        lab.dns(a={HOST: [ADDRESS]})
        undo.callback(lab.dns)
        undo.callback(repository.stop)
        repository.start()
        yield repository


def _write_certificate(directory: Path) -> None:
    key, certificate = directory / "https.key", directory / "https.crt"
    request = ("openssl", "req", "-x509", "-newkey", "rsa:2048", "-noenc", "-days", "365")
    names = ("-subj", f"/CN={HOST}", "-addext", f"subjectAltName=DNS:{HOST}")
    run(*request, *names, "-keyout", key, "-out", certificate)
    (directory / "https.pem").write_bytes(key.read_bytes() + certificate.read_bytes())


def _packages(dockerd: Path | None) -> Sequence[_Package]:
    """Return all packages, with docker-ce first."""
    debian = images.debian_rootfs(FLAVOURS[SUITE])
    files = {name: debian / path for name, path in _DEBIANS_FILES.items()}
    if dockerd:
        files |= versions.engine_programs(dockerd)
    version = f"5:{versions.version(dockerd) if dockerd else '26.1.5'}"
    engine = _Package(
        name="docker-ce",
        version=version,
        relations={
            "Pre-Depends": "init-system-helpers (>= 1.54~)",
            "Depends": "containerd.io (>= 2.1.5), docker-ce-cli, iptables, nftables",
            "Recommends": "apparmor, ca-certificates, docker-ce-rootless-extras, git, pigz, "
            "procps, xz-utils",
            "Suggests": "cgroupfs-mount | cgroup-lite",
            "Conflicts": "docker.io",
            "Replaces": "docker-ce-cli (<< 5:28.0.0)",
        },
        files={
            "usr/bin/dockerd": files["dockerd"],
            "usr/bin/docker-proxy": files["docker-proxy"],
            "usr/libexec/docker/docker-init": files["docker-init"],
            "etc/init.d/docker": files["init-script"],
        },
        texts={
            "usr/lib/systemd/system/docker.service": versions.UNIT,
            "usr/lib/systemd/system/docker.socket": _SOCKET,
            "etc/default/docker": "# Only for SysVinit.\n",
        },
        directories=("etc/docker",),
        units=("docker.service", "docker.socket"),
        postinst=_ADD_GROUP,
    )
    client = _Package(
        name="docker-ce-cli",
        version=version,
        relations={
            "Recommends": "docker-buildx-plugin, docker-compose-plugin",
            "Suggests": "docker-model-plugin",
            "Conflicts": "docker.io, docker-cli",
            **dict.fromkeys(("Replaces", "Breaks"), "docker-ce (<< 5:0)"),
        },
        files={"usr/bin/docker": files["docker"]},
    )
    programs = ("containerd", "containerd-shim-runc-v2", "ctr", "runc")
    containerd = _Package(
        name="containerd.io",
        version="2.1.5",
        relations=dict.fromkeys(("Provides", "Conflicts", "Replaces"), "containerd, runc"),
        files={
            "usr/lib/systemd/system/containerd.service": files["containerd.service"],
            **{f"usr/bin/{name}": files[name] for name in programs},
        },
        texts={"etc/containerd/config.toml": 'disabled_plugins = ["cri"]\n'},
        units=("containerd.service",),
    )
    rootless = _Package(
        name="docker-ce-rootless-extras",
        version=version,
        relations={"Depends": "dbus-user-session"},
    )
    buildx = _Package(name="docker-buildx-plugin", version="0.30.0")
    compose = _Package(name="docker-compose-plugin", version="5.0.0")
    return engine, client, containerd, rootless, buildx, compose


def _built(package: _Package, engine_version: str) -> Path:
    """Return the package's file in the store. Another lab may be serving another Engine."""

    def build(part: Path) -> None:
        with tempfile.TemporaryDirectory(dir=part.parent, prefix=".part-deb-") as scratch:
            tree = Path(scratch, "tree")
            _write_tree(package, tree)
            options = ("--root-owner-group", "-Zxz", "-z1")  # Docker's packages are xz too
            run("dpkg-deb", "--build", *options, tree, part, timeout_s=900)

    digests = {path: _digest(file) for path, file in package.files.items()}
    recipe = [asdict(package) | {"files": digests}, _SCRIPTS]
    kind = f"{package.name}-{engine_version.rpartition(':')[2]}-{package.revision}"
    return images.stored(kind, recipe, build, ".deb")


def _write_tree(package: _Package, tree: Path) -> None:
    paths = [*package.files, *package.texts]
    for directory in ("DEBIAN", *package.directories, *(str(Path(path).parent) for path in paths)):
        (tree / directory).mkdir(parents=True, exist_ok=True)
    for path, file in package.files.items():
        shutil.copy(file, tree / path)
    control = {
        "Package": package.name,
        "Version": package.full_version,
        "Architecture": "amd64",
        "Maintainer": "the lab <lab@example.com>",
        **package.relations,
        "Description": "a stand-in",
    }
    texts = {
        "DEBIAN/control": "".join(f"{name}: {value}\n" for name, value in control.items()),
        "DEBIAN/conffiles": "".join(f"/{path}\n" for path in paths if path.startswith("etc/")),
        **package.texts,
    }
    for path, text in texts.items():
        (tree / path).write_text(text, "ascii")
    if not package.units:
        return
    for name, script in _SCRIPTS.items():
        own = package.postinst if name == "postinst" else ""
        file = tree / "DEBIAN" / name
        file.write_text(f"#!/bin/sh\nset -e\nunits='{' '.join(package.units)}'\n{own}{script}")
        file.chmod(0o755)


def _digest(file: Path) -> str:
    return hashlib.sha256(file.read_bytes()).hexdigest()
