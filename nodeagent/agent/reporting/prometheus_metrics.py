"""Writes this node's Prometheus metrics to a file for node_exporter's textfile collector.

The file is in the directory that Debian's prometheus-node-exporter reads, if that is installed. The
agent listens on no port for metrics. When the agent stops, the file stays as it was: the exporter's
own metric node_textfile_mtime_seconds shows its age.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from typing import get_args

from nodeagent import __version__
from nodeagent.agent.converge.cycle import State
from nodeagent.core import paths
from nodeagent.core.control_characters import one_line
from nodeagent.machine.protocols import Host
from nodeagent.shared.reason_codes import POSTPONED_CODES
from nodeagent.shared.records.backup_records import BackupSummary
from nodeagent.shared.records.volume_records import VolumeReport
from nodeagent.shared.reports.node_status import Status

NODE_STATES = ("ready", "waiting", "blocked", "paused")
CERTIFICATES = {"consul": paths.CONSUL_CERTIFICATE, "engine": paths.ENGINE_CERTIFICATE}

Labels = Mapping[str, str]
Sample = tuple[Labels, float]


def publish(host: Host, about: Labels, status: Status) -> None:
    """Write the file, or nothing where no exporter is installed; raises HostError.

    `about` and `status` are a StatusFile's `about` and `body`.
    """
    if not host.files.exists(paths.METRICS.parent):
        return
    expiry_times = {}
    for name, path in CERTIFICATES.items():
        pem = host.files.read(path)
        if pem:
            certificate = host.pki.certificates(pem)[0]  # the file has one, and its key
            expiry_times[name] = certificate.not_after
    text = render(about, status, expiry_times)
    summary = BackupSummary.parse(host.files.read(paths.BACKUP_SUMMARY)) or BackupSummary()
    has_volumes = host.files.exists(paths.VOLUMES_GRANT)
    report = VolumeReport.parse(host.files.read(paths.VOLUMES_REPORT) if has_volumes else None)
    text += render_backups(summary, report, host.clock.now())
    host.files.write(paths.METRICS, text, 0o644)


def render(about: Labels, status: Status, expiry_times: Mapping[str, float]) -> str:
    """Return Prometheus' text format; `expiry_times` are in s since 1970, by certificate.

    https://prometheus.io/docs/instrumenting/exposition_formats/
    """
    info: Sample = ({"version": __version__, **about}, 1)
    lines = _family("info", "The agent's version, and what its spec says; always 1.", [info])

    node_states = _state_samples({}, NODE_STATES, status["state"])
    lines += _family("state", "1 for the state that this node is in.", node_states)

    step_states: list[Sample] = []
    for name, step in status["steps"].items():
        step_states += _state_samples({"step": name}, get_args(State), step["state"])
    lines += _family("step_state", "1 for the state that each step is in.", step_states)

    postponed: list[Sample] = []
    for name, step in status["steps"].items():
        if step.get("code") in POSTPONED_CODES:
            postponed.append(({"step": name, "reason": step["code"]}, 1))
    lines += _family("postponed", "1 for a step whose restart or update has to wait.", postponed)

    ready_s: list[Sample] = []
    if status["ready_s"] is not None:
        ready_s.append(({}, status["ready_s"]))
    lines += _family(
        "ready_seconds", "From the agent's start until this node was first ready.", ready_s
    )

    expiries: list[Sample] = []
    for name, expires in expiry_times.items():
        expiries.append(({"certificate": name}, expires))
    lines += _family(
        "certificate_expiry_timestamp_seconds",
        "When a certificate expires, in seconds since 1970.",
        expiries,
    )
    return "\n".join(lines) + "\n"


def render_backups(summary: BackupSummary, report: VolumeReport, now: float) -> str:
    """Return the metrics of the cluster's backups, and of those of this node's volumes."""
    sent: list[Sample] = [({}, summary.sent_at)] if summary.sent_at else []
    volumes = [({"volume": each.name}, each) for each in report.volumes if each.is_active]
    overdue = report.overdue(summary.every_s, now)
    problems: list[Sample] = [({"problem": report.problem or "other"}, 1)] if report.error else []
    problems += [({"problem": "damaged"}, 1)] if report.maintenance.damage else []
    lines = [
        *_family(
            "backup_sent_timestamp_seconds",
            "When the newest backup that is stored outside the cluster was taken.",
            sent,
        ),
        *_family(
            "volume_backup_timestamp_seconds",
            "When a volume was last backed up; 0 for never.",
            [(labels, each.taken_at) for labels, each in volumes],
        ),
        *_family(
            "volume_backup_overdue",
            "1 for a volume that has missed three backups.",
            [(labels, each in overdue) for labels, each in volumes],
        ),
        *_family(
            "volume_backup_inconsistent",
            "1 for a volume whose last backup was taken while it was written to.",
            [(labels, each.consistency == "inconsistent") for labels, each in volumes],
        ),
        *_family(
            "volume_backups_failing",
            "1 while this node's repository is unreachable, full, locked, damaged or failing.",
            problems,
        ),
    ]
    return "\n".join(lines) + "\n"


def _state_samples(labels: Labels, states: Iterable[str], present: str) -> Iterator[Sample]:
    """Yield 1 for the present state and 0 for every other one: Prometheus' convention for enums."""
    for state in states:
        yield {**labels, "state": state}, state == present


def _family(name: str, description: str, samples: Iterable[Sample]) -> list[str]:
    """Return the lines of one metric, all of which are gauges."""
    full_name = f"nodeagent_{name}"
    lines = [f"# HELP {full_name} {description}", f"# TYPE {full_name} gauge"]
    for labels, value in samples:
        # For printable text, the format has the same escapes as JSON.
        label_pairs = [
            f"{label}={json.dumps(one_line(text), ensure_ascii=False)}"
            for label, text in labels.items()
        ]
        joined_labels = ",".join(label_pairs)
        lines.append(f"{full_name}{{{joined_labels}}} {float(value):.15g}")
    return lines
