"""The packages' sources, and the certificates and dates that they and the logs depend on."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from tests.lab.clusters.owners_pair import (
    CA,
    KEYRING,
    MIRROR_LIST,
    PACKAGES_LIST,
    SOURCES,
    SYSLOG_CA,
    runs,
)
from tests.lab.faults.owners_damages.damage import OwnersDamage, edit, new_file
from tests.lab.rig.lab import GATEWAY, HTTP_PORT
from tests.lab.standins.owners_outside import MIRROR, PACKAGES

#: Followed by a file of `owners_outside.directory`, it puts that into `$file`.
FETCH = f"curl -sf -o $file http://{GATEWAY}:{HTTP_PORT}/outside"
RESTART_AUDIT = "docker restart audit"


def every() -> Iterator[OwnersDamage]:
    yield from _lists()
    yield from _apts_settings()
    yield from _served_sources()
    yield from _certificates()
    yield from _dates()


def _lists() -> Iterator[OwnersDamage]:
    for file, host in ((MIRROR_LIST, MIRROR), (PACKAGES_LIST, PACKAGES)):
        for what, script, names in (
            ("has a wrong host", f"s/{host}/apt.example.net/", ("apt.example.net",)),
            ("has a wrong port", f"s/{host}/{host}:8443/", (f"{host}:8443",)),
            ("has a suite that is not there", "s| [.]/$| oldstable/|", ("oldstable",)),
            ("has a key that is not there", "s/shop.asc/shop-2024.gpg/", ("shop-2024.gpg",)),
            ("has a typing error", "s/deb/dep/", ("'dep'",)),
        ):
            yield edit("apt", file, what, f"sed -i '{script}' $file", SOURCES, names=names)
    vendor = "/etc/apt/sources.list.d/vendor.list"
    for text in (
        "deb https://apt.vendor.example.net/debian stable main",
        f"deb http://{MIRROR}/vendor stable main",
        f"deb [signed-by=/usr/share/keyrings/vendor.gpg] https://{PACKAGES}/ ./",
        "<!DOCTYPE html>",
        "deb cdrom:[Debian]/ stable main",
    ):
        said = ("cdrom:", "apt.vendor.example.net", f"{MIRROR}/vendor", "vendor.gpg")
        yield new_file("apt", vendor, text, SOURCES, names=said)
    for what, script in (
        ("is gone", "rm $file"),
        ("is empty", ": >$file"),
        ("is an error page", "echo '<html>404</html>' >$file"),
        ("is for root alone", "chmod 600 $file"),
        ("has the former key alone", f"{FETCH}/former.asc"),
    ):
        yield edit("apt", KEYRING, what, script, SOURCES, names=(Path(KEYRING).name,))


def _apts_settings() -> Iterator[OwnersDamage]:
    for name, text, names in (
        ("01proxy", 'Acquire::http::Proxy "http://127.0.0.1:3142";', ("127.0.0.1:3142",)),
        ("01proxy", 'Acquire::https::Proxy "http://proxy.example.net";', ("proxy.example.net",)),
        ("99tuning", 'APT::Install-Recommends "false"', ()),
        ("99tuning", 'Acquire::ForceIPv6 "true";', ("ForceIPv6",)),
        ("80hook", 'APT::Update::Pre-Invoke {"/opt/inventory/hook";};', ("/opt/inventory/hook",)),
    ):
        yield new_file("apt", f"/etc/apt/apt.conf.d/{name}", text, SOURCES, names=names)


def _edition(kind: str, link: str, edition: str, names: tuple[str, ...]) -> OwnersDamage:
    """The damage that a server outside does with another edition of what it serves."""
    editions = "certificates" if link.endswith(".pem") else "sources"
    inject, restore = (f"ln -sfn {editions}/{each} {link}" for each in (edition, "good"))
    return OwnersDamage(kind, f"{link} is {edition}", inject, restore, names, SOURCES, "outside")


def _served_sources() -> Iterator[OwnersDamage]:
    for host in (MIRROR, PACKAGES):
        for edition in ("gone", "unsigned", "with-an-unknown-key", "of-another-origin"):
            yield _edition("apt", host, edition, (host,))


def _certificates() -> Iterator[OwnersDamage]:
    kind = "certificates"
    refused = ("certificate verify failed", "certificate verification failed", "certificate of")
    for edition in ("of-another-name", "of-another-ca"):
        yield _edition(kind, "https.pem", edition, refused)
    trusted = ("shop-ca.crt", "shop-ca.pem", "ca-certificates", "/etc/ssl/certs")
    for what, script in (
        ("is gone", "rm $file"),
        ("is another CA", f"{FETCH}/other-ca.crt"),
        ("is in DER", "openssl x509 -in $file -outform der -out /root/der; cat /root/der >$file"),
        ("is cut off", "sed -i 3,5d $file"),
    ):
        yield _trusted_ca(kind, what, script, trusted)
    yield OwnersDamage(
        kind,
        "/etc/ssl/certs is for root alone",
        "chmod 700 /etc/ssl/certs",
        "chmod 755 /etc/ssl/certs",
        ("/etc/ssl/certs",),
        SOURCES,
    )
    for setting in (
        'CaInfo "/etc/ssl/corporate.pem"',
        'CaInfo "/usr/share/ca-certificates/mozilla/ISRG_Root_X1.crt"',
        'SslCert "/etc/apt/client.pem"',
    ):
        file, text = "/etc/apt/apt.conf.d/50tls", f"Acquire::https::{setting};"
        yield new_file(kind, file, text, SOURCES, names=(setting.split('"')[1],))
    for what, script in (
        ("is gone", "rm $file"),
        ("is another CA", f"{FETCH}/ca.crt"),
        ("is empty", ": >$file"),
    ):
        names = ("unknown authority",) if "another" in what else ()
        yield edit(kind, SYSLOG_CA, what, script, runs("audit"), names=names, notice=RESTART_AUDIT)


def _trusted_ca(kind: str, what: str, script: str, names: tuple[str, ...]) -> OwnersDamage:
    """The damage of a script to the owner's CA, with what update-ca-certificates makes of it."""
    notice = "rm -f /etc/ssl/certs/shop-ca.pem; update-ca-certificates"
    return edit(kind, CA, what, script, SOURCES, names=names, notice=notice)


def _dates() -> Iterator[OwnersDamage]:
    """What a clock that is ahead or behind makes of certificates and sources."""
    kind = "clocks"
    over, to_come = ("expired",), ("not valid yet", "not yet valid", "in the future")
    for host in (MIRROR, PACKAGES):
        yield _edition(kind, host, "expired", over)
        yield _edition(kind, host, "future", to_come)
        yield _edition(kind, host, "with-an-expired-key", (*over, "EXPKEYSIG"))
    refused = ("certificate verify failed",)  # apt says no more than that
    for edition, names in (("expired", over), ("future", to_come)):
        yield _edition(kind, "https.pem", edition, (*names, *refused))
        script = f"{FETCH}/{edition}-ca.crt"
        yield _trusted_ca(kind, f"is {edition}", script, (*names, "shop-ca.crt", "ca-certificates"))
        audit = runs("audit")
        script = f"{FETCH}/{edition}-other-ca.crt"
        what = f"is {edition}"
        yield edit(kind, SYSLOG_CA, what, script, audit, names=names, notice=RESTART_AUDIT)
    file = "/etc/apt/apt.conf.d/10fresh"
    yield new_file(kind, file, 'Acquire::Max-ValidTime "3600";', SOURCES, names=("Max-ValidTime",))
