"""Checks that the machine's clock is right, and that a time service synchronises it."""

from __future__ import annotations

import email.utils
from collections.abc import Iterator
from typing import Any, TypedDict

from nodeagent.core import paths
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import HostError
from nodeagent.core.port_numbers import METADATA_ADDRESS
from nodeagent.core.quantities import format_duration, format_time
from nodeagent.diagnose.collect import CLOCK, Context, FactSource
from nodeagent.diagnose.engine.data_root import data_root
from nodeagent.diagnose.host.disks import JOURNAL
from nodeagent.diagnose.host.kernel import KERNEL
from nodeagent.diagnose.judge import BROKEN_WITHOUT_CLUSTER
from nodeagent.diagnose.network.ports import LISTENERS
from nodeagent.shared.findings import Facts, Finding, failure, post_startup_check, warning
from nodeagent.shared.fixes import restarts, safe

# Files that a node's daemons write constantly. The newest gives a lower bound for the time.
OFTEN_WRITTEN_FILES = (
    f"{JOURNAL}/*/system.journal",
    f"{paths.CONSUL_DATA}/serf/local.snapshot",
    f"{paths.CONSUL_DATA}/raft/raft.db",
    f"{paths.CONSUL_DATA}/raft/wal/*",
    f"{paths.STATE}/*",
    f"{paths.RUN}/*",
)
CERTIFICATES = (
    str(paths.CONSUL_AUTHORITIES),
    str(paths.CONSUL_CERTIFICATE),
    str(paths.ENGINE_AUTHORITIES),
    str(paths.ENGINE_CERTIFICATE),
)
SWARM_CERTIFICATES = "swarm/certificates/*.crt"  # below the Engine's data-root
# The cloud's metadata service, whose Date header gives the time.
METADATA_URL = f"http://{METADATA_ADDRESS}/"
MAX_SKEW_S = 60.0
FATAL_SKEW_S = 3600.0  # Swarm's certificates are valid an hour before they are issued
MAX_UNSYNCED_S = 900.0  # how long after boot a time service may take to reach its servers

SYNC_CLOCK = (restarts("timedatectl set-ntp true; systemctl restart systemd-timesyncd"),)
# With a wrong clock, certificates are not valid yet, or appear to have expired.
BROKEN_BY_WRONG_CLOCK = (*BROKEN_WITHOUT_CLUSTER, "host.clock.sync")


class ValidFrom(TypedDict):
    path: str  # of a certificate
    not_before: float


class TimeBounds(TypedDict):
    """The evidence by which a wrong clock is detected."""

    newest: list[Any]  # when the latest file was written, and its path; [] for none
    certificates: list[ValidFrom]
    their_lead_s: float | None  # how far the metadata service's clock is ahead


def _time_bounds(context: Context) -> TimeBounds:
    """Return evidence of the real time: the newest file, certificates, the metadata service."""
    written = [(file.mtime_s, path) for path, file in context.files(*OFTEN_WRITTEN_FILES).items()]
    swarm_certificates = context.probes.glob(f"{data_root(context)}/{SWARM_CERTIFICATES}")
    certificates = []
    for path in (*CERTIFICATES, *swarm_certificates):
        for certificate in context.certificates(path):
            certificates.append(ValidFrom(path=path, not_before=certificate["not_before"]))
    return {
        "newest": list(max(written, default=())),
        "certificates": certificates,
        "their_lead_s": _metadata_clock_lead_s(context),
    }


def _metadata_clock_lead_s(context: Context) -> float | None:
    """Return how far the metadata service's clock is ahead of ours; None if that is unknown."""
    try:
        answer = context.probes.get(METADATA_URL, timeout_s=0.3)
        date = answer.headers.get("date", "")
        their_time = email.utils.parsedate_to_datetime(date)
    except (HostError, ValueError, TypeError):
        return None
    own_time = float(context.probes.clock()["now"])
    return round(their_time.timestamp() - own_time, 1)


TIME_BOUNDS = FactSource("host.clock", _time_bounds)


def _check_clock_skew(facts: Facts) -> Iterator[Finding]:
    """Find a wrong clock, with which certificates are not valid and Consul and the Swarm fail.

    The metadata service's clock is the best reference. Without it, past events give a lower bound:
    a certificate was issued, and a file was written, in the past. That shows only a clock that is
    behind. Modification times can be wrong too, so they do not count against a synchronised clock.
    """
    clock = facts[CLOCK]
    bounds = facts[TIME_BOUNDS]
    now = clock["now"]
    lead_s = bounds["their_lead_s"]
    early = [cert for cert in bounds["certificates"] if cert["not_before"] > now]
    if lead_s is not None and abs(lead_s) > MAX_SKEW_S:
        direction = "behind" if lead_s > 0 else "ahead of"
        is_fatal = abs(lead_s) > FATAL_SKEW_S or bool(early)
        yield Finding(
            cause=f"the clock is {format_duration(abs(lead_s))} {direction} "
            "that of the cloud's metadata service",
            evidence=(
                f"date -u: {format_time(now)}",
                f"{METADATA_URL}: {format_time(now + lead_s)}",
            ),
            fix=SYNC_CLOCK,
            severity="fail" if is_fatal else "warn",
            explains=BROKEN_BY_WRONG_CLOCK if is_fatal else (),
        )
    elif early:
        latest = max(early, key=lambda certificate: certificate["not_before"])
        valid_from = format_time(latest["not_before"])
        is_clock_wrong = not clock["is_synced"] and len(early) > 1
        yield failure(
            cause=f"{latest['path']} is not valid before {valid_from}, "
            f"and it is {format_time(now)} here",
            evidence=(
                shell_command("openssl", "x509", "-noout", "-dates", "-in", latest["path"]),
                f"date -u: {format_time(now)}",
            ),
            fix=SYNC_CLOCK,
            confidence="proved" if is_clock_wrong else "likely",
            explains=BROKEN_BY_WRONG_CLOCK,
        )
    elif bounds["newest"] and not clock["is_synced"]:
        written_at, path = bounds["newest"]
        if written_at - now > MAX_SKEW_S:
            behind = format_duration(written_at - now)
            yield failure(
                cause=f"the clock is at least {behind} behind: "
                f"{path} is from {format_time(written_at)}",
                evidence=(shell_command("stat", path), f"date -u: {format_time(now)}"),
                fix=SYNC_CLOCK,
                confidence="likely",
                explains=BROKEN_BY_WRONG_CLOCK,
            )


def _check_clock_sync(facts: Facts) -> Iterator[Finding]:
    """Find a clock that nothing corrects. It may be right today, but drifts by seconds a day.

    A container has its host's clock and is not checked. The kernel's flag alone is not enough,
    because some time services, such as chrony, need not set it. Those are recognised by their unit
    or by port 123.
    """
    clock = facts[CLOCK]
    if facts[KERNEL]["is_container"] or clock["is_synced"] is not False:
        return
    has_ntp_port = any(port["port"] == 123 for port in facts[LISTENERS])
    if has_ntp_port or facts.is_active("chrony.service"):
        return
    if clock["uptime_s"] < MAX_UNSYNCED_S:
        return
    has_service = facts.is_active("systemd-timesyncd.service")
    reason = "systemd-timesyncd reaches no time server" if has_service else "no time service runs"
    yield warning(
        cause=f"the clock is not synchronised: {reason}",
        evidence=("adjtimex(2): STA_UNSYNC",),
        fix=() if has_service else (safe("timedatectl set-ntp true"),),
        look=("timedatectl timesync-status",) if has_service else (),
    )


CHECKS = (
    post_startup_check("host.clock.skew", "host", "the clock is right", _check_clock_skew),
    post_startup_check("host.clock.sync", "host", "the clock is synchronised", _check_clock_sync),
)
