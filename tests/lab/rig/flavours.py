"""The kinds of machine the lab can boot, one row each, and where Debian comes from.

`FLAVOURS` has the rows. images.py builds a root file system for each of them with mmdebstrap, from
the archive that the box's own apt uses (`debian_mirror`), and by its settings (`apt_options`).
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from tests.lab.rig import versions
from tests.lab.rig.host import LabError, run

ARCHIVE_KEYRING = Path("/usr/share/keyrings/debian-archive-keyring.gpg")

#: Packages that every machine has: for systemd, cloud-init, an Engine and a look around.
BASE_PACKAGES = (
    "systemd",
    "systemd-sysv",
    "systemd-resolved",
    "dbus",
    "udev",
    "cloud-init",
    "iptables",
    "iproute2",
    "iputils-ping",
    "bind9-dnsutils",
    "python3",
    "python3-venv",
    "ca-certificates",
    "procps",
    "kmod",
    "netbase",
    "curl",
    "jq",
    "openssh-server",
    "locales",
)


@dataclass(frozen=True, kw_only=True)
class Flavour:
    """One kind of machine."""

    name: str
    #: The Debian suite that it has.
    suite: str
    #: The beginning of the version of the suite's Engine.
    debians_engine: str
    #: The beginning of the version of its python3.
    python: str
    #: The Swarm that nodeagent must choose there, `native` or `classic`.
    swarm_mode: str
    #: False where systemd knows only cgroup v2 (258 and newer).
    boots_on_cgroup_v1: bool = True
    #: Whether an Engine that is named to the lab (versions.py) takes the place of Debian's.
    takes_engine: bool = False
    #: More suites that apt may take packages from.
    extra_suites: tuple[str, ...] = ()
    #: Beside `BASE_PACKAGES`. One may be pinned as `name=version`, with `*` for any ending.
    packages: tuple[str, ...] = ()

    @property
    def engine(self) -> str:
        """The beginning of the version of the Engine that its machines have."""
        named_engine = versions.engine() if self.takes_engine else None
        return versions.version(named_engine) if named_engine else self.debians_engine

    @property
    def all_packages(self) -> tuple[str, ...]:
        """All packages that its machines are made with."""
        return BASE_PACKAGES + self.packages


FLAVOURS: Mapping[str, Flavour] = {
    row.name: row
    for row in (
        Flavour(
            name="trixie",
            suite="trixie",
            packages=("docker.io", "docker-cli"),
            debians_engine="26.1.5",
            python="3.13",
            swarm_mode="native",
            takes_engine=True,
        ),
        Flavour(
            name="classic",
            suite="bookworm",
            extra_suites=("bullseye",),
            # The last of Debian's builds with the Consul backend. containerd and runc are Debian
            # 12's: apt takes the newest that the Engine is content with (containerd >= 1.4).
            packages=("docker.io=20.10.5+dfsg1-1+deb11u2",),
            debians_engine="20.10.5",
            python="3.11",
            swarm_mode="classic",
        ),
        # Its Engine says 20.10 and has no Consul backend all the same: Debian 12 took it out
        # (docker.io_20.10.24+dfsg1-1: debian/patches/avoid-consul.patch).
        Flavour(
            name="bookworm",
            suite="bookworm",
            packages=("docker.io",),
            debians_engine="20.10.24",
            python="3.11",
            swarm_mode="native",
        ),
        Flavour(
            name="sid",
            suite="sid",
            # sid moves on: a build of the image that finds a newer Engine fails, and says so.
            packages=("docker.io=28.5.*", "docker-cli=28.5.*"),
            debians_engine="28.5.",
            python="3.14",
            swarm_mode="native",
            boots_on_cgroup_v1=False,
        ),
    )
}


def flavour(name: str) -> Flavour:
    """The flavour of that name; `LabError` with the names that there are."""
    try:
        return FLAVOURS[name]
    except KeyError:
        known = ", ".join(sorted(FLAVOURS))
        raise LabError(f"no flavour is called {name!r}; there are: {known}") from None


@dataclass(frozen=True, kw_only=True)
class Mirror:
    """The Debian archive that this box uses."""

    url: str
    keyring: Path = ARCHIVE_KEYRING  # has the keys that it is signed with
    trusted: bool = False  # then apt takes packages without a signature, too

    def line(self, suite: str, *components: str) -> str:
        """A line for sources.list(5): a suite of this archive, with `main` if nothing is named."""
        trust_option = " trusted=yes" if self.trusted else ""
        component_names = " ".join(components or ("main",))
        return f"deb [signed-by={self.keyring}{trust_option}] {self.url} {suite} {component_names}"


@dataclass(frozen=True, kw_only=True)
class _Source:
    """One entry of apt's list of sources, in either of its formats (sources.list(5))."""

    urls: tuple[str, ...]
    suites: tuple[str, ...]
    components: tuple[str, ...]
    signed_by: str = ""
    trusted: bool = False


def debian_mirror(
    etc_apt: Path = Path("/etc/apt"), os_release: Path = Path("/etc/os-release")
) -> Mirror:
    """The archive from which this box takes Debian itself.

    That is the first entry in apt's configuration with the box's own suite and the component main.
    Raises `LabError` if there is none, or if the box is not Debian.
    """
    release = dict(
        line.partition("=")[::2] for line in os_release.read_text(encoding="utf-8").splitlines()
    )
    codename = release.get("VERSION_CODENAME", "").strip('"')
    if release.get("ID", "").strip('"') != "debian":
        raise LabError("the lab takes its mirror from a Debian box's apt; this is not Debian")
    # A box on testing or unstable may name its suite so, whatever its release is called.
    names = {codename, "stable", "testing", "unstable", "sid"}
    for source in _sources(etc_apt):
        if names & set(source.suites) and "main" in source.components:
            # The entry may name a file with the keys of the box's own suite alone. Debian's own
            # keyring also has those of older and newer suites.
            keyring = ARCHIVE_KEYRING
            if source.signed_by.startswith("/") and not ARCHIVE_KEYRING.exists():
                keyring = Path(source.signed_by)
            return Mirror(url=source.urls[0].rstrip("/"), keyring=keyring, trusted=source.trusted)
    raise LabError(
        f"{etc_apt} names no Debian archive (suite {codename or '?'}, component main); "
        "the lab takes its mirror from there"
    )


def _sources(etc_apt: Path) -> Iterator[_Source]:
    """All entries below a directory like /etc/apt, in the order in which apt reads them."""
    parts = etc_apt / "sources.list.d"
    for path in [etc_apt / "sources.list", *sorted(parts.glob("*"))]:
        if not path.is_file():
            continue
        text = path.read_text(encoding="utf-8", errors="replace")
        if path.suffix == ".list":
            yield from _one_line_sources(text)
        elif path.suffix == ".sources":
            yield from _deb822_sources(text)


def _one_line_sources(text: str) -> Iterator[_Source]:
    """The entries of a file with lines like "deb [signed-by=FILE] URL SUITE COMPONENT"."""
    for line in text.splitlines():
        entry = re.match(r"\s*deb\s+(?:\[([^]]*)\]\s+)?(\S+)\s+(\S+)\s*([^#]*)", line)
        if entry is None:
            continue
        options = dict(word.partition("=")[::2] for word in (entry[1] or "").split())
        yield _Source(
            urls=(entry[2],),
            suites=(entry[3],),
            components=tuple(entry[4].split()),
            signed_by=options.get("signed-by", ""),
            trusted=options.get("trusted", "") == "yes",
        )


def _deb822_sources(text: str) -> Iterator[_Source]:
    """The entries of a file with paragraphs of fields like "URIs: URL"."""
    for paragraph in re.split(r"\n\s*\n", text):
        fields = _deb822_fields(paragraph)
        has_packages = "deb" in fields.get("types", "").split()
        if not has_packages or fields.get("enabled", "yes") == "no" or not fields.get("uris"):
            continue
        yield _Source(
            urls=tuple(fields["uris"].split()),
            suites=tuple(fields.get("suites", "").split()),
            components=tuple(fields.get("components", "").split()),
            signed_by=fields.get("signed-by", ""),
            trusted=fields.get("trusted", "") == "yes",
        )


def _deb822_fields(paragraph: str) -> dict[str, str]:
    """The fields of a paragraph by their names in small letters, each value in one line."""
    fields: dict[str, str] = {}
    key = ""
    for line in paragraph.splitlines():
        if line.startswith("#") or not line.strip():
            continue
        if line[0].isspace():  # it continues the field before
            fields[key] = f"{fields.get(key, '')} {line.strip()}"
            continue
        key, _, value = line.partition(":")
        key = key.strip().lower()
        fields[key] = value.strip()
    return fields


#: Settings of the box's apt that decide whether a download succeeds; the lab's apt inherits them.
_INHERITED = (
    "Acquire::http::Proxy",
    "Acquire::https::Proxy",
    "Acquire::Check-Valid-Until",
    "Acquire::Check-Date",
    "Acquire::Retries",
)


def apt_options() -> list[str]:
    """The box's own apt settings for reaching its mirror, as lines like `Name "value";`."""
    settings = run("apt-config", "dump", timeout_s=20).stdout.splitlines()
    return [
        setting
        for setting in settings
        if re.fullmatch(r'\S+ ".+";', setting) and setting.startswith(_INHERITED)
    ]
