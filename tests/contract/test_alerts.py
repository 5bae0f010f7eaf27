"""examples/production: its cluster file is valid, and each alert fires for its cause alone."""

from __future__ import annotations

import json
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from nodeagent import cli
from nodeagent.agent import status
from nodeagent.core import paths
from nodeagent.shared.records.backup_records import BackupSummary
from nodeagent.shared.records.volume_records import VolumeReport, VolumeState
from tests import programs
from tests.unit.agent.status.test_status import ABOUT, SCENARIOS, status_after

EXAMPLE = Path(__file__).parents[2] / "examples/production"
NODE = 'job="node",instance="server1"'
DAY_S = 86400
FOLLOWS_CLOCK = "0+60x200"  # in promtool's notation; its clock begins at 0
AGENTS_FILE = f'node_textfile_mtime_seconds{{file="/host{paths.METRICS}"}}'
SENT = "nodeagent_backup_sent_timestamp_seconds{}"
VOLUME = VolumeState("db", ("db",), 1.0, taken_at=DAY_S, consistency="consistent")
FREE = 'node_filesystem_avail_bytes{fstype="ext4"}'


def agents_series(scenario: str = "ready", days_valid: int = 30) -> dict[str, str]:
    """What the agent really writes, as series that stay the same for 200 minutes."""
    text = status.render(ABOUT, status_after(SCENARIOS[scenario]), {"consul": days_valid * DAY_S})
    return as_series(text)


def volumes_series(report: VolumeReport) -> dict[str, str]:
    return as_series(status.render_backups(BackupSummary(3600), report, DAY_S))


def as_series(text: str) -> dict[str, str]:
    samples = [line.rpartition(" ") for line in text.splitlines() if not line.startswith("#")]
    return {name: f"{value}x200" for name, _, value in samples}


HEALTHY = {
    "up{}": "1x200",
    AGENTS_FILE: FOLLOWS_CLOCK,
    SENT: FOLLOWS_CLOCK,
    FREE: "15x200",
    FREE.replace("avail", "size"): "100x200",
    **agents_series(),
    **volumes_series(VolumeReport((VOLUME,))),
}
#: An alert, and how its cause differs from `HEALTHY`.
CAUSES = [
    pytest.param(None, {}, id="healthy"),
    pytest.param("NodeDown", {"up{}": "0x200", AGENTS_FILE: "_"}, id="a node is off"),
    pytest.param("NodeNotReady", agents_series("waiting"), id="a node waits"),
    pytest.param(
        "RestartPostponed", {'nodeagent_postponed{step="updates"}': "1x200"}, id="it waits"
    ),
    pytest.param("AgentSilent", {AGENTS_FILE: "0x200"}, id="an agent has stopped"),
    pytest.param("AgentSilent", {AGENTS_FILE: "_"}, id="an agent has never written"),
    pytest.param("NodeCertificateExpires", agents_series(days_valid=6), id="no renewal"),
    pytest.param("NoBackupSent", {SENT: "0x200"}, id="backups have ended"),
    pytest.param("NoBackupSent", {SENT: "_"}, id="no backup has ever left"),
    *(
        pytest.param("VolumeNotBackedUp", volumes_series(report), id=name)
        for name, report in {
            "overdue": VolumeReport((replace(VOLUME, taken_at=2.0),)),
            "inconsistent": VolumeReport((replace(VOLUME, consistency="inconsistent"),)),
            "full": VolumeReport(error="no space", problem="full"),
        }.items()
    ),
    pytest.param("DiskFull", {FREE: "9x200"}, id="a disk is nearly full"),
]


def test_the_cluster_file_is_valid() -> None:
    assert cli.main(["validate", "--cluster-file", str(EXAMPLE / "cluster.yaml")]) == 0


def test_each_alert_has_a_cause_here() -> None:
    [group] = yaml.safe_load((EXAMPLE / "alerts.yml").read_text("utf-8"))["groups"]
    assert {rule["alert"] for rule in group["rules"]} <= {cause.values[0] for cause in CAUSES}


@pytest.mark.parametrize(("alert", "cause"), CAUSES)
def test_an_alert_fires_for_its_cause(
    alert: str | None, cause: dict[str, str], tmp_path: Path
) -> None:
    programs.need("promtool", package="prometheus")
    series = [
        {"series": name.replace("{", f"{{{NODE},"), "values": values}
        for name, values in {**HEALTHY, **cause}.items()
    ]
    firing = {
        "expr": 'count by (alertname) (ALERTS{alertstate="firing"})',
        "eval_time": "190m",
        "exp_samples": [{"labels": f'{{alertname="{alert}"}}', "value": 1}] if alert else [],
    }
    case = {"interval": "1m", "input_series": series, "promql_expr_test": [firing]}
    file = tmp_path / "case.json"
    file.write_text(json.dumps({"rule_files": [str(EXAMPLE / "alerts.yml")], "tests": [case]}))
    done = subprocess.run(["promtool", "test", "rules", file], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
