"""What an owner's machines use outside their cluster: names, package sources, a receiver of logs.

All of it is in the lab's network. Each source and each certificate is there in several *editions*,
and a link in `directory(lab)` says which one is served: `good`, until a damage chooses another.
"""

from __future__ import annotations

import contextlib
import hashlib
import ipaddress
import shutil
import sys
import tempfile
from collections.abc import Iterator
from datetime import datetime, timedelta, timezone
from email.utils import format_datetime
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tests.lab.rig.host import run
from tests.lab.rig.lab import BRIDGE, Lab
from tests.lab.standins import owners_server, repositories

#: Of the lab's bridge, too, but machines reach it by their default route alone (RFC 5737).
ADDRESS = "198.51.100.10"
#: The package source with HTTP, and the one with HTTPS and the owner's own CA.
MIRROR, PACKAGES = "mirror.example.com", "packages.example.com"
#: What both have, in the versions 1 and 2.
PACKAGE = "shop-tools"


def directory(lab: Lab) -> Path:
    return lab.http_root / "outside"


@contextlib.contextmanager
def served(lab: Lab) -> Iterator[None]:
    """Have the lab serve all this, and be as it was afterwards."""
    start(lab)
    try:
        yield
    finally:
        lab.stop("outside")
        lab.dns()
        lab.run("ip", "address", "del", f"{ADDRESS}/32", "dev", BRIDGE)
        shutil.rmtree(directory(lab))


def start(lab: Lab) -> None:
    top = directory(lab)
    top.mkdir()
    _write_certificates(top)
    _write_sources(top)
    for link in (MIRROR, PACKAGES):
        (top / link).symlink_to("sources/good")
    (top / "https.pem").symlink_to("certificates/good")
    # The Engine trusts the machine's CAs, too: only with another one does it need its own file.
    (top / "syslog.pem").symlink_to("certificates/of-another-ca")
    lab.run("ip", "address", "replace", f"{ADDRESS}/32", "dev", BRIDGE)
    lab.dns(a={name: [ADDRESS] for name in (MIRROR, PACKAGES, "example.com", "www.example.com")})

    def listens(_pid: int) -> bool:
        return bool(lab.run("ss", "-Hltn", f"src {ADDRESS}:80").stdout)

    lab.start("outside", sys.executable, owners_server.__file__, ADDRESS, top, listens=listens)


def _day(days: int) -> datetime:
    """So many days from now."""
    return datetime.now(timezone.utc) + timedelta(days=days)


def _write_certificates(top: Path) -> None:
    """Write the owner's CA, another one, and the editions of the servers' certificate."""
    key = ec.generate_private_key(ec.SECP256R1())  # one for all: nothing here is secret
    other_key = ec.generate_private_key(ec.SECP256R1())
    ca, other_ca = "Shop Root CA", "Another Root CA"

    def certificate(name: str, issuer: str, first_day: int = -9, last_day: int = 365) -> bytes:
        builder = x509.CertificateBuilder(
            issuer_name=x509.Name.from_rfc4514_string(f"CN={issuer}"),
            subject_name=x509.Name.from_rfc4514_string(f"CN={name}"),
            public_key=(other_key if name == other_ca else key).public_key(),
            serial_number=x509.random_serial_number(),
            not_valid_before=_day(first_day),
            not_valid_after=_day(last_day),
        ).add_extension(x509.BasicConstraints(name in (ca, other_ca), None), critical=True)
        if name == PACKAGES:
            names = [x509.DNSName(name), x509.IPAddress(ipaddress.ip_address(ADDRESS))]
            builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
        signed = builder.sign(key if issuer == ca else other_key, hashes.SHA256())
        return signed.public_bytes(serialization.Encoding.PEM)

    for file, name in (("ca.crt", ca), ("other-ca.crt", other_ca)):
        (top / file).write_bytes(certificate(name, name))
        (top / f"expired-{file}").write_bytes(certificate(name, name, last_day=-1))
        (top / f"future-{file}").write_bytes(certificate(name, name, first_day=2))
    editions = {
        "good": certificate(PACKAGES, ca),
        "expired": certificate(PACKAGES, ca, last_day=-1),
        "future": certificate(PACKAGES, ca, first_day=2),
        "of-another-name": certificate("intranet.example.com", ca),
        "of-another-ca": certificate(PACKAGES, other_ca),
    }
    key_text = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    (top / "certificates").mkdir()
    for edition, text in editions.items():
        (top / "certificates" / edition).write_bytes(key_text + text)


def _write_sources(top: Path) -> None:
    """Write the editions of a signed source, and `keyring.asc` with the keys that are trusted."""
    files = [repositories.package(top / "built", version, name=PACKAGE) for version in "12"]
    index = ""
    for file in files:
        control = run("dpkg-deb", "--field", file).stdout.strip()
        digest = hashlib.sha256(file.read_bytes()).hexdigest()
        index += f"{control}\nFilename: ./{file.name}\nSize: {file.stat().st_size}\n"
        index += f"SHA256: {digest}\n\n"
    good = {"Origin": "Shop", "Label": "Shop", "Date": format_datetime(_day(-3), usegmt=True)}
    editions = {  # what its Release says, and the key that signs it
        "good": (good, "current"),
        "expired": ({**good, "Valid-Until": format_datetime(_day(-1), usegmt=True)}, "current"),
        "future": ({**good, "Date": format_datetime(_day(2), usegmt=True)}, "current"),
        "of-another-origin": ({**good, "Origin": "Shop Holdings"}, "current"),
        "with-an-expired-key": (good, "former"),
        "with-an-unknown-key": (good, "unknown"),
        "unsigned": (good, ""),
    }
    hashes_text = f"SHA256:\n {hashlib.sha256(index.encode()).hexdigest()} {len(index)} Packages\n"
    with empty_gpg() as gpg:
        in_2020 = (*gpg, "--faked-system-time=20200101T000000!", "--passphrase=")
        for key in ("current", "former", "unknown"):
            run(*in_2020, "--quick-generate-key", key, "ed25519", "sign", "never")
        for edition, (fields, key) in editions.items():
            source = top / "sources" / edition
            source.mkdir(parents=True)
            for file in files:
                shutil.copy(file, source)
            (source / "Packages").write_text(index, "utf-8")
            head = "".join(f"{name}: {value}\n" for name, value in fields.items())
            (source / "Release").write_text(head + hashes_text, "utf-8")
            if key:
                signing = (f"--local-user={key}", f"--output={source}/InRelease", "--clearsign")
                run(*gpg, *signing, source / "Release")
        # The machines' copy of a key has expired, while the source goes on signing with it.
        listed = run(*gpg, "--with-colons", "--list-keys", "former").stdout
        fingerprint = listed.partition("\nfpr:")[2].partition("\n")[0].strip(":")
        run(*gpg, "--faked-system-time=20200102T000000!", "--quick-set-expire", fingerprint, "1y")
        run(*gpg, "--armor", f"--output={top}/keyring.asc", "--export", "current", "former")
        run(*gpg, "--armor", f"--output={top}/former.asc", "--export", "former")


@contextlib.contextmanager
def empty_gpg() -> Iterator[tuple[str, ...]]:
    """The command of a gpg without keys."""
    with tempfile.TemporaryDirectory() as home:
        try:
            yield ("gpg", "--batch", f"--homedir={home}")
        finally:
            run("gpgconf", f"--homedir={home}", "--kill", "gpg-agent")
