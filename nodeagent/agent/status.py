"""The agent's reports of its node's state: status.json, Consul's TTL checks, and metrics.

The loop updates the file after each step, and the other two after each round.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, get_args

from nodeagent import __build__, __version__
from nodeagent.agent.converge.cycle import Cycle, State
from nodeagent.agent.steps import consul, engine, services
from nodeagent.core import paths
from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import HostError
from nodeagent.core.redaction import redact
from nodeagent.machine.model import Health, service_id
from nodeagent.machine.protocols import Host
from nodeagent.shared.reason_codes import POSTPONED_CODES
from nodeagent.shared.records.backup_records import BackupSummary
from nodeagent.shared.records.volume_records import VolumeReport
from nodeagent.shared.reports.node_status import SCHEMA_VERSION, Status, describe_step

if TYPE_CHECKING:
    from nodeagent.agent.converge.cycle import StepResult
    from nodeagent.machine.protocols import Clock, Files

log = logging.getLogger(__name__)

REPEAT_S = 15.0  # an unchanged report is repeated after this; half the loop's longest sleep
NODE_STATES = ("ready", "waiting", "blocked", "paused")
CERTIFICATES = {"consul": paths.CONSUL_CERTIFICATE, "engine": paths.ENGINE_CERTIFICATE}

# Receives the body, and the seconds since the agent began.
Listener = Callable[[Status, float], None]
Labels = Mapping[str, str]
Sample = tuple[Labels, float]


# -- The status file


@dataclass
class StatusFile:
    """Writes /run/nodeagent/status.json after each change.

    The agent never reads the file: its decisions depend only on what it observes.
    """

    files: Files | None  # None: nothing is written, because only the running agent may
    clock: Clock
    pid: int
    node: str  # its host name
    steps: Sequence[str]  # their names, in the order in which they are shown
    about: Mapping[str, str] = field(default_factory=dict)  # cluster, role and security
    listener: Listener | None = None
    diagnosis: str = ""  # the cause that `diagnose` found on a node that makes no progress
    _steps: dict[str, dict[str, Any]] = field(default_factory=dict)  # by name
    _node_state: dict[str, Any] = field(default_factory=dict)
    _written: str = ""  # the body as it was written last
    _write_error: str = ""  # of the last write, if that failed
    _began: float = 0.0  # by the monotonic clock
    _began_at: float = 0.0  # in s since 1970

    def __post_init__(self) -> None:
        self._began = self.clock.monotonic()
        self._began_at = round(self.clock.now(), 3)
        for name in self.steps:
            self._steps[name] = {
                "state": "held",
                "sentence": "",
                "fix": "",
                "code": "",
                "began_s": None,
                "done_s": None,
            }
        self._node_state = {
            "state": "starting",
            "sentence": "starting",
            "step": "",
            "code": "",
            "paused": "",
            "ready_s": None,
            "diagnosis": "",
        }

    def update_step(self, result: StepResult) -> None:
        """Record one step's result, and write the file if that changes it."""
        step = self._steps.setdefault(result.name, {"began_s": None, "done_s": None})
        before = dict(step)
        now_s = self._elapsed_s()
        if result.state != "held" and step["began_s"] is None:
            step["began_s"] = now_s
        if result.state == "done" and step["done_s"] is None:
            step["done_s"] = now_s
        step["state"] = result.state
        step["sentence"] = result.message
        step["fix"] = result.fix
        step["code"] = result.code
        if step != before:
            self.write()

    def update_node(self, cycle: Cycle, diagnosis: str = "") -> None:
        """Record the state of the whole node after a cycle, and the cause from `diagnose`."""
        self.diagnosis = diagnosis
        state = _node_state_name(cycle)
        if state == "ready" and self._node_state["ready_s"] is None:
            self._node_state["ready_s"] = self._elapsed_s()
        self._update_transient_steps(cycle)
        worst = cycle.worst_result
        self._node_state |= {
            "state": state,
            "sentence": cycle.message,
            "step": worst.name if worst else "",
            "code": worst.code if worst else "",
            "paused": cycle.paused,
            "diagnosis": diagnosis,
            "notices": cycle.notices,
        }
        if worst is not None:
            del self._node_state["notices"]
        self.write()

    def _update_transient_steps(self, cycle: Cycle) -> None:
        """Show `spec` and `role` as steps, but only while the cycle has them.

        `lock` appears only in the node's message.
        """
        transient = {result.name: result for result in cycle.results}
        for name in (*self.steps, "lock"):
            transient.pop(name, None)
        shown_steps = {*self.steps, *transient}
        for name in self._steps.keys() - shown_steps:
            del self._steps[name]
        for result in transient.values():
            self.update_step(result)

    def _elapsed_s(self) -> float:
        return round(self.clock.monotonic() - self._began, 3)

    @property
    def body(self) -> dict[str, Any]:
        """The state of the node and its steps. The file is written only when this changes."""
        return {**self._node_state, "steps": self._steps}

    def write(self) -> None:
        """Write the file and call the listener, if the body has changed."""
        body = self.body
        text = json.dumps(body)
        if text == self._written:
            return
        self._written = text
        if self.files is not None:
            self._write_file(self.files, body)
        if self.listener is not None:
            elapsed_s = self.clock.monotonic() - self._began
            self.listener(body, elapsed_s)

    def _write_file(self, files: Files, body: Status) -> None:
        head = {
            "schema_version": SCHEMA_VERSION,
            "agent_version": __version__,
            "agent_build": __build__,
            "node": self.node,
            "pid": self.pid,
            "about": self.about,
            "began": self._began_at,
            "updated": round(self.clock.now(), 3),
        }
        text = json.dumps({**head, **body}) + "\n"
        try:
            files.write(paths.STATUS, text, 0o644)
            self._write_error = ""
        except HostError as error:  # the file is only for people, so the agent continues
            if str(error) != self._write_error:
                log.warning("%s", error)
            self._write_error = str(error)
            self._written = ""


def _node_state_name(cycle: Cycle) -> str:
    if cycle.paused:
        return "paused"
    if cycle.is_ready:
        return "ready"
    if cycle.is_blocked:
        return "blocked"
    return "waiting"


# -- Health reports


@dataclass
class _LastReport:
    """The last report and its time. Its age tells the reader whether the agent is running."""

    content: object = None
    sent_at: float = 0.0  # by the monotonic clock

    def is_due(self, content: object, now: float, cycle: Cycle) -> bool:
        """Whether to report. Only full rounds, which are frequent, repeat an unchanged report."""
        is_old = now - self.sent_at > REPEAT_S
        return content != self.content or (is_old and not cycle.is_partial)


@dataclass
class HealthReports:
    """Reports the node's health to Consul's TTL checks and to Prometheus.

    It reports when something has changed, and otherwise every REPEAT_S. Failures are only logged.
    """

    host: Host
    _to_consul: _LastReport = field(default_factory=_LastReport)
    _to_prometheus: _LastReport = field(default_factory=_LastReport)
    _engine_health: Health = "critical"  # as it was last reported to Consul

    def update_consul(self, cycle: Cycle) -> None:
        """Update the TTL checks of this node and of its Engine.

        Other nodes read the node's state there, and take an expired check to mean that the agent is
        down.
        """
        healths = (_node_health(cycle), self._current_engine_health(cycle))
        report = (healths, cycle.stable_message)
        now = self.host.clock.monotonic()
        if not self._to_consul.is_due(report, now, cycle):
            return
        if cycle.state_of(consul.STEP) in ("waiting", "failing", "changing"):
            return  # Consul is known not to answer
        status_line = catalogue_status_line(cycle)
        try:
            registered = self._registered_ids(cycle)
            for name, health in zip(services.TTL_CHECKED_SERVICES, healths, strict=True):
                service = service_id(name)
                if service in registered:
                    self.host.consul.update_ttl_check(service, health, status_line)
        except HostError as error:
            log.debug("%s", error)
            return
        self._to_consul = _LastReport(report, now)
        self._engine_health = healths[1]

    def _registered_ids(self, cycle: Cycle) -> set[str]:
        """Return the ids of this node's services; Consul is queried unless the cycle shows them."""
        if cycle.state_of(services.STEP) == "done":
            return set(map(service_id, services.TTL_CHECKED_SERVICES))
        return set(self.host.consul.services())

    def _current_engine_health(self, cycle: Cycle) -> Health:
        state = cycle.state_of(engine.STEP)
        if state == "held":  # the step has not run
            return self._engine_health
        return "passing" if state in ("done", "due") else "critical"

    def write_metrics(self, status: StatusFile, cycle: Cycle) -> None:
        """Write the metrics if this process is the agent; `apply` writes no status file either."""
        if status.files is None:
            return
        now = self.host.clock.monotonic()
        body = status.body
        if not self._to_prometheus.is_due(body["state"], now, cycle):
            return
        self._to_prometheus = _LastReport(body["state"], now)
        try:
            _publish_metrics(self.host, status.about, body)
        except HostError as error:
            log.debug("%s", error)


def _node_health(cycle: Cycle) -> Health:
    if cycle.is_ready:
        return "passing"
    if cycle.is_blocked and not cycle.paused:
        return "critical"
    return "warning"


def catalogue_status_line(cycle: Cycle) -> str:
    """Return the node's status line without any errors or spec values that a step quotes.

    Every worker can read this line in Consul's catalogue.
    """
    worst = cycle.worst_result
    if worst is None:
        return redact(cycle.message)
    detail = "nodeagent status on that node says more"
    if worst.state == "waiting":
        detail = redact(worst.public_wait) or "what nodeagent status on that node shows"
    return describe_step(worst.name, worst.state, detail, paused=redact(cycle.paused))


# -- Prometheus metrics


def _publish_metrics(host: Host, about: Labels, status: Status) -> None:
    """Write the metrics file, unless no exporter is installed; raises HostError.

    `about` and `status` are a StatusFile's `about` and `body`.

    The file is for the textfile collector of Debian's prometheus-node-exporter; the agent opens no
    port for metrics. When the agent stops, the file remains, and the exporter's own metric
    node_textfile_mtime_seconds shows its age.
    """
    if not host.files.exists(paths.METRICS.parent):
        return
    expiry_times = {}
    for name, path in CERTIFICATES.items():
        pem = host.files.read(path)
        if pem:
            certificate = host.pki.certificates(pem)[0]  # the file contains one, and its key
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
    """Return the metrics for the cluster backups and for this node's volume backups."""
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
