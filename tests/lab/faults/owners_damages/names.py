"""The machine's resolver, from nsswitch.conf to the name server that it asks."""

from __future__ import annotations

from collections.abc import Iterator

from tests.lab.clusters.owners_pair import NAMES, SOURCES, is_in_consul
from tests.lab.faults.owners_damages.damage import OwnersDamage, edit, new_file
from tests.lab.rig.lab import GATEWAY
from tests.lab.standins.owners_outside import MIRROR, PACKAGES

KIND = "resolver"
RESTART = "systemctl reset-failed systemd-resolved; timeout 10 systemctl restart systemd-resolved"
NOBODY = "10.10.9.53"
CONSULS_NAMES = is_in_consul("storefront")


def every() -> Iterator[OwnersDamage]:
    yield from _files_of_libc()
    yield from _resolved()
    yield from _link()


def _files_of_libc() -> Iterator[OwnersDamage]:
    for what, script, proof in (
        ("has a server that is gone", f"rm $file; echo nameserver {NOBODY} >$file", NAMES),
        ("has a cache that is not there", "rm $file; echo nameserver 127.0.1.1 >$file", NAMES),
        ("passes resolved by", f"rm $file; echo nameserver {GATEWAY} >$file", CONSULS_NAMES),
        ("is empty", "rm $file; : >$file", NAMES),
        ("is gone", "rm $file", NAMES),
        ("has a typing error", "rm $file; echo namesever 127.0.0.53 >$file", NAMES),
        ("leads nowhere", "ln -sf /run/resolvconf/resolv.conf $file", NAMES),
        ("is for root alone", "rm $file; (umask 77; echo nameserver 127.0.0.53 >$file)", SOURCES),
    ):
        yield edit(KIND, "/etc/resolv.conf", what, script, proof, names=("resolv.conf",))
    for sources in ("files", "files mdns4", "files [NOTFOUND=return] dns", "files dsn"):
        script = f"sed -i 's/^hosts:.*/hosts: {sources}/' $file"
        what = f"has hosts: {sources}"
        yield edit(KIND, "/etc/nsswitch.conf", what, script, NAMES, names=("nsswitch.conf",))
    for line in (f"10.10.9.80 {PACKAGES}", f"127.0.0.1 {MIRROR}", f"0.0.0.0 {PACKAGES}"):
        script = f"echo {line} >>$file"
        yield edit(KIND, "/etc/hosts", f"has {line}", script, SOURCES, notice="resolvectl status")


def _resolved() -> Iterator[OwnersDamage]:
    for settings in (
        "DNSOverTLS=yes",
        "DNSSEC=yes",
        "DNSStubListener=no",
        f"DNS={NOBODY}\nDomains=~.",
        f"DNS={NOBODY}\nDomains=~example.com",
    ):
        names = tuple(settings.splitlines())
        # Without its stub, resolved has programs ask the network's name server themselves.
        proof = CONSULS_NAMES if "Stub" in settings else NAMES
        drop_in = "/etc/systemd/resolved.conf.d/privacy.conf"
        text = f"[Resolve]\n{settings}"
        yield new_file(KIND, drop_in, text, proof, names=names, notice=RESTART)
        main = "/etc/systemd/resolved.conf"
        script = f"echo '{settings}' >>$file"
        yield edit(KIND, main, f"has {' '.join(names)}", script, proof, names=names, notice=RESTART)
    for verb in ("disable --now", "mask --now"):
        inject = f"systemctl {verb} systemd-resolved"
        restore = f"systemctl unmask systemd-resolved; systemctl enable systemd-resolved; {RESTART}"
        yield OwnersDamage(KIND, inject, inject, restore, ("systemd-resolved",), NAMES)
    drop_in = "/etc/systemd/system/systemd-resolved.service.d/lockdown.conf"
    text = "[Service]\nRestrictAddressFamilies=\nRestrictAddressFamilies=AF_UNIX AF_NETLINK"
    yield new_file(KIND, drop_in, text, NAMES, notice=f"systemctl daemon-reload; {RESTART}")


def _link() -> Iterator[OwnersDamage]:
    """What resolved knows of the network card: set by hand, or by networkd."""
    revert = f"resolvectl revert host0; {RESTART}"
    for setting, names in (
        (f"dns host0 {NOBODY}", (NOBODY,)),
        ("default-route host0 no", ("DefaultRoute", "default-route", "Default Route")),
    ):
        inject = f"resolvectl {setting}"
        yield OwnersDamage(KIND, inject, inject, revert, names, NAMES)
    file = "/etc/systemd/network/10-host0.network.d/dns.conf"
    text = f"[Network]\nDNS=\nDNS={NOBODY}"
    yield new_file(KIND, file, text, NAMES, names=(NOBODY,), notice="networkctl reload")
