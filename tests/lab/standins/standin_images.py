"""Stand-ins for the public images that the manual uses, which no registry here has.

Each has the real program on busybox: from Debian's package, or from conda-forge where Debian's
is years behind the image's. As far as the manual relies on them, paths, users and entry points
are those of the Dockerfile that is named beside each.
"""

from __future__ import annotations

import json
import re
import shutil
import tarfile
import tempfile
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path

from tests.lab.rig import conda, images
from tests.lab.rig.flavours import FLAVOURS
from tests.lab.rig.host import run


@dataclass(frozen=True, kw_only=True)
class StandIn:
    """What one image is made of. Its paths have no leading slash."""

    packages: tuple[str, ...] = ()  # with the libraries that the lab's machines lack
    suite: str = "trixie"  # of the packages, and of the machine that supplies the other libraries
    # By the path in the image: that in the packages, or a function of conda.py.
    programs: Mapping[str, str | Callable[[], Path]]
    config: Mapping[str, object]  # what a Dockerfile says: `Cmd`, `User`
    data: tuple[str, ...] = ()  # patterns of further files of the packages
    texts: Mapping[str, str] = field(default_factory=dict)  # further files, all executable
    writable: tuple[str, ...] = ()  # directories


_POSTGRES_PROGRAMS = (
    "postgres",
    "initdb",
    "pg_isready",
    "pg_dump",
    "pg_restore",
    "psql",
    "pgbench",
)
#: An empty volume gets a superuser, and a database of his name. Other machines need the password.
_POSTGRES_ENTRYPOINT = """\
#!/bin/sh
set -e
[ "$1" = postgres ] || exec "$@"
if [ "$(id -u)" = 0 ]; then
    mkdir -p "$PGDATA"
    chown postgres "$PGDATA"
    chmod 700 "$PGDATA"
    exec gosu postgres "$0" "$@"
fi
if [ ! -s "$PGDATA/PG_VERSION" ]; then
    initdb --username="$POSTGRES_USER" --pwfile="$POSTGRES_PASSWORD_FILE" --encoding=UTF8
    echo "host all all all scram-sha-256" >>"$PGDATA/pg_hba.conf"
    echo "listen_addresses = '*'" >>"$PGDATA/postgresql.conf"
    echo "CREATE DATABASE $POSTGRES_USER" | postgres --single postgres
fi
exec "$@"
"""


def _postgres(
    major: int, *, suite: str, libraries: tuple[str, ...], volume: str, pgdata: str
) -> StandIn:
    """As in docker-library/postgres, MAJOR/trixie/Dockerfile and docker-entrypoint.sh."""
    home = f"usr/lib/postgresql/{major}"
    return StandIn(
        packages=(
            f"postgresql-{major}",
            f"postgresql-client-{major}",
            "gosu",
            "tzdata",
            *libraries,
        ),
        suite=suite,
        programs={
            "usr/local/bin/gosu": "usr/sbin/gosu",
            **{f"{home}/bin/{name}": f"{home}/bin/{name}" for name in _POSTGRES_PROGRAMS},
        },
        data=("usr/share/postgresql/**/*", f"{home}/lib/*.so", "usr/share/zoneinfo/Etc/*"),
        texts={
            "usr/local/bin/docker-entrypoint.sh": _POSTGRES_ENTRYPOINT,
            "etc/passwd": "root:x:0:0::/root:/bin/sh\npostgres:x:999:999::/:/bin/sh\n",
        },
        writable=("var/run/postgresql", volume.lstrip("/")),
        config={
            "Entrypoint": ["docker-entrypoint.sh"],
            "Cmd": ["postgres"],
            "Env": [f"PATH=/usr/local/bin:/bin:/{home}/bin", f"PGDATA={pgdata}"],
            "Volumes": {volume: {}},
            "StopSignal": "SIGINT",
        },
    )


#: By the name of the image. It has a tag only where versions need different stand-ins.
STAND_INS = {
    # caddyserver/caddy-docker, 2.11/alpine/Dockerfile
    "caddy": StandIn(
        programs={"usr/bin/caddy": conda.caddy},
        config={
            "Cmd": ["caddy", "run", "--config", "/etc/caddy/Caddyfile", "--adapter", "caddyfile"],
            "Env": ["PATH=/usr/bin:/bin", "XDG_CONFIG_HOME=/config", "XDG_DATA_HOME=/data"],
        },
    ),
    # miniflux/v2, packaging/docker/alpine/Dockerfile
    "miniflux/miniflux": StandIn(
        packages=("miniflux",),
        programs={"usr/bin/miniflux": "usr/bin/miniflux"},
        config={
            "Cmd": ["/usr/bin/miniflux"],
            "Env": ["PATH=/usr/bin:/bin", "LISTEN_ADDR=0.0.0.0:8080"],
            "User": "nobody",
        },
    ),
    "postgres:17": _postgres(
        17,
        suite="trixie",
        libraries=("libpq5", "libicu76", "libxml2"),
        volume="/var/lib/postgresql/data",
        pgdata="/var/lib/postgresql/data",
    ),
    "postgres:18": _postgres(
        18,
        suite="sid",
        libraries=("libpq5", "libicu78", "libnuma1", "liburing2"),
        volume="/var/lib/postgresql",
        pgdata="/var/lib/postgresql/18/docker",
    ),
    # prometheus/node_exporter, Dockerfile
    "prom/node-exporter": StandIn(
        packages=("prometheus-node-exporter",),
        programs={"bin/node_exporter": "usr/bin/prometheus-node-exporter"},
        config={"Entrypoint": ["/bin/node_exporter"], "User": "nobody"},
    ),
    # prometheus/prometheus, Dockerfile
    "prom/prometheus": StandIn(
        packages=("prometheus",),
        programs={"bin/prometheus": "usr/bin/prometheus"},
        writable=("prometheus",),
        config={
            "Entrypoint": ["/bin/prometheus"],
            "Cmd": [
                "--config.file=/etc/prometheus/prometheus.yml",
                "--storage.tsdb.path=/prometheus",
            ],
            "User": "nobody",
        },
    ),
    # prometheus/alertmanager, Dockerfile
    "prom/alertmanager": StandIn(
        packages=("prometheus-alertmanager",),
        programs={"bin/alertmanager": "usr/bin/prometheus-alertmanager"},
        data=("usr/share/prometheus/alertmanager/*.tmpl",),  # built into the original
        writable=("alertmanager",),
        config={
            "Entrypoint": ["/bin/alertmanager"],
            "Cmd": [
                "--config.file=/etc/alertmanager/alertmanager.yml",
                "--storage.path=/alertmanager",
            ],
            "User": "nobody",
        },
    ),
}


def archive(image: str, trusted: Path | None = None) -> Path:
    """The archive for `docker load` of the stand-in for NAME:TAG, which trusts this certificate."""
    name = image if image in STAND_INS else image.partition(":")[0]
    stand_in = STAND_INS[name]
    texts = dict(stand_in.texts)
    programs = {
        path: source().resolve() if callable(source) else Path(source)
        for path, source in stand_in.programs.items()
    }
    kind = f"standin-{Path(name).name.replace(':', '')}"
    if trusted is not None:
        texts["etc/ssl/certs/ca-certificates.crt"] = trusted.read_text("ascii")
    else:
        kind += "-plain"  # the store keeps one of each kind

    def build(part: Path) -> None:
        with tempfile.TemporaryDirectory(dir=part.parent, prefix=".part-standin-") as scratch:
            unpacked, top = Path(scratch, "unpacked"), Path(scratch, "image")
            for package in stand_in.packages:
                file = _packages(stand_in.suite) / f"{package}.deb"
                run("dpkg-deb", "--extract", file, unpacked, timeout_s=120)
            for path, source in _files(stand_in, programs, unpacked).items():
                (top / path).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(source, top / path)
            for path, text in texts.items():
                (top / path).parent.mkdir(parents=True, exist_ok=True)
                (top / path).write_text(text, "ascii")
                (top / path).chmod(0o755)
            for path in stand_in.writable:
                (top / path).mkdir(parents=True)
                (top / path).chmod(0o1777)
            images.write_box_with(part, image, top, stand_in.config)

    recipe = [image, {**asdict(stand_in), "programs": programs}, texts]
    return images.stored(kind, recipe, build, ".tar")


def install_psql(home: Path) -> None:
    """Give a laptop the image's psql, with its libraries."""
    with tarfile.open(archive("postgres:17")) as image:
        [manifest] = json.load(image.extractfile("manifest.json"))
        for name in manifest["Layers"]:
            with tarfile.open(fileobj=image.extractfile(name)) as layer:
                layer.extractall(home / "postgres")
    program = home / "bin/psql"
    program.write_text(
        f'#!/bin/sh\nexec chroot {home}/postgres /usr/lib/postgresql/17/bin/psql "$@"\n'
    )
    program.chmod(0o755)


def _packages(suite: str) -> Path:
    """The directory with the packages of all stand-ins of a suite, which are fetched together."""
    stand_ins = [stand_in for stand_in in STAND_INS.values() if stand_in.suite == suite]
    return images.repository([name for each in stand_ins for name in each.packages], suite)


def _files(stand_in: StandIn, programs: Mapping[str, Path], unpacked: Path) -> dict[str, Path]:
    """The files of an image: its data, its `programs`, and their libraries.

    A relative path of a program is one in the unpacked packages.
    """
    files = {}
    for pattern in stand_in.data:
        for file in filter(Path.is_file, unpacked.glob(pattern)):
            files[str(file.relative_to(unpacked))] = file
    machine = images.debian_rootfs(FLAVOURS[stand_in.suite])
    [loader] = machine.glob("usr/lib/*-linux-gnu/ld-linux-*")
    libraries = loader.parent.relative_to(machine)
    search = ("--inhibit-cache", "--library-path", f"{unpacked / libraries}:{machine / libraries}")
    executables = {path: unpacked / source for path, source in programs.items()}
    files.update(executables)
    # Caddy needs the loader and no library, and then the loader does not list itself: `true` does.
    for executable in (*executables.values(), machine / "usr/bin/true"):
        if run(loader, "--verify", executable, check=False).returncode != 0:
            continue  # it is linked statically
        listed = run(loader, *search, "--list", executable)
        # A library is asked for by its name, and the loader by its whole path.
        for wanted, found in re.findall(r"(\S+) => (\S+)", listed.stdout):
            files[str("/" / libraries / wanted).lstrip("/")] = Path(found)
    return files
