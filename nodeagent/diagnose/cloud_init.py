"""Checks that cloud-init has done on this machine what its user-data asks for.

On a machine that is provisioned by user-data, cloud-init installs nodeagent and writes the spec, so
these may be missing if it failed. If cloud-init is absent or disabled, all checks but ci.disabled
pass.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import TypedDict

from nodeagent.core import paths
from nodeagent.diagnose.collect import CLOCK, IDENTITY, Context, FactSource, parse_json_object
from nodeagent.diagnose.host.identity import is_copied_disk
from nodeagent.diagnose.judge import CLOUD_INIT_GRACE_S
from nodeagent.diagnose.units.facts import JOBS
from nodeagent.shared.findings import Check, Facts, Finding, failure, note, warning
from nodeagent.shared.fixes import restarts

# Errors of the modules that run the user-data's runcmd and scripts. ci.userdata reports these, and
# ci.status all others.
USER_SCRIPT_ERROR = re.compile(r"scripts[-_](user|per[-_]boot)|[Uu]ser-?data")
SHOW_OUTPUT = "tail -n 50 /var/log/cloud-init-output.log"
STATUS_FILE = "/run/cloud-init/status.json"


class CloudInit(TypedDict, total=False):
    is_installed: bool
    is_disabled: bool
    is_over: bool
    stage: str | None  # the running stage; None between stages and after the last
    datasource: str
    errors: list[str]  # each `STAGE: ERROR`
    is_userdata_refused: bool
    instance: str  # the provider's id for this machine


def _cloud_init_status(context: Context) -> CloudInit:
    """Read cloud-init's own files, because `cloud-init status` would take a second."""
    status_text = context.read_text(STATUS_FILE)
    status = parse_json_object(status_text).get("v1", {})
    stages = {name: stage for name, stage in status.items() if isinstance(stage, dict)}
    errors = []
    for name, stage in sorted(stages.items()):
        errors += [f"{name}: {error}" for error in stage.get("errors", [])]
    # The warning about unrecognised user-data quotes that data, so it is not returned.
    warnings = [str(stage.get("recoverable_errors")) for stage in stages.values()]
    return {
        "is_installed": bool(context.probes.glob("/usr/bin/cloud-init")),
        "is_disabled": not context.exists(paths.CLOUD_INIT_ENABLED),
        "is_over": context.exists(paths.CLOUD_INIT_RESULT),
        "stage": status.get("stage"),
        "datasource": status.get("datasource") or "",
        "errors": errors,
        "is_userdata_refused": any("Unhandled non-multipart" in text for text in warnings),
        "instance": context.read_text(paths.INSTANCE_ID).strip(),
    }


CLOUD_INIT = FactSource("cloud-init", _cloud_init_status)


def _cloud_init_if_enabled(facts: Facts) -> CloudInit:
    """Return the facts of cloud-init; {} where it does not run at all."""
    cloud_init = facts[CLOUD_INIT]
    if not cloud_init["is_installed"] or cloud_init["is_disabled"]:
        return {}
    return cloud_init


def _errors(facts: Facts, *, of_scripts: bool) -> list[str]:
    """Return the errors of the user-data's own scripts, or all others."""
    errors = _cloud_init_if_enabled(facts).get("errors", [])
    return [error for error in errors if bool(USER_SCRIPT_ERROR.search(error)) == of_scripts]


def _check_userdata(facts: Facts) -> Iterator[Finding]:
    """Find user-data that cloud-init did not understand, and scripts in it that failed.

    The former leaves a machine with nothing installed and no error anywhere else. The user-data is
    never quoted, because it may contain keys.
    """
    errors = _errors(facts, of_scripts=True)
    if _cloud_init_if_enabled(facts).get("is_userdata_refused"):
        cause = "cloud-init ignored the user-data: its first line is not #cloud-config or #!"
    elif errors:
        cause = f"a script of the user-data failed: {errors[0]}"
    else:
        return
    yield warning(
        cause=cause,
        evidence=(STATUS_FILE, *errors[1:3]),
        look=("cloud-init schema --system", SHOW_OUTPUT),
    )


def _check_disabled(facts: Facts) -> Iterator[Finding]:
    """Note that cloud-init is disabled. An installed node works without it."""
    cloud_init = facts[CLOUD_INIT]
    if cloud_init["is_installed"] and cloud_init["is_disabled"]:
        yield note(
            cause="cloud-init is disabled: new user-data does not reach this machine",
            evidence=("/run/cloud-init/enabled is not there",),
        )


def _check_status(facts: Facts) -> Iterator[Finding]:
    """Find errors of cloud-init itself, and a run that does not finish.

    A script deadlocks if it starts a unit that is ordered after cloud-init, so the evidence lists
    systemd's jobs.
    """
    cloud_init = _cloud_init_if_enabled(facts)
    clock = facts[CLOCK]
    up_s = clock.get("up_s", clock["uptime_s"])
    errors = _errors(facts, of_scripts=False)
    if errors:
        yield warning(
            cause=f"cloud-init failed: {errors[0]}",
            evidence=(STATUS_FILE, *errors[1:3]),
            look=(SHOW_OUTPUT,),
        )
    elif cloud_init and not cloud_init["is_over"] and up_s > CLOUD_INIT_GRACE_S:
        evidence = [f"{STATUS_FILE}: stage {cloud_init['stage'] or 'none'}"]
        jobs = facts.known(JOBS)
        if jobs:
            evidence.append(f"systemctl list-jobs: {', '.join(jobs[:6])}")
        yield failure(
            cause=f"cloud-init has not finished {up_s / 60:.0f} minutes after boot",
            evidence=tuple(evidence),
            look=("systemctl status cloud-final.service", SHOW_OUTPUT),
        )


def _check_datasource(facts: Facts) -> Iterator[Finding]:
    """Find a cloud-init that fell back to DataSourceNone, because no provider answered."""
    datasource = _cloud_init_if_enabled(facts).get("datasource", "")
    if "DataSourceNone" in datasource:
        yield warning(
            cause="cloud-init found no provider: its user-data never reached this machine",
            evidence=(f"{STATUS_FILE}: {datasource}",),
            look=("cat /run/cloud-init/ds-identify.log",),
        )


def _check_instance(facts: Facts) -> Iterator[Finding]:
    """Find a copied disk by the provider's instance id, as the agent does.

    This also finds copies that kept their original's machine-id. A machine that its provider has
    renamed has a new instance id too, but is not a copy.
    """
    instance = _cloud_init_if_enabled(facts).get("instance", "")
    recorded_instance = str(facts[IDENTITY].get("instance", ""))
    if not instance or recorded_instance in ("", instance):
        return
    if is_copied_disk(facts, instance):
        yield failure(
            cause=f"this disk came from another machine: {recorded_instance}, "
            f"and here it is {instance}",
            evidence=(
                f"/var/lib/nodeagent/identity.json: instance {recorded_instance}",
                f"/var/lib/cloud/data/instance-id: {instance}",
            ),
            fix=(restarts("systemctl restart nodeagent-identity.service nodeagent.service"),),
            explains=("consul.*", "swarm.*", "host.identity.*", "ag.*"),
        )


CHECKS = (
    Check("ci.status", "cloud-init", "cloud-init has finished without errors", _check_status),
    Check("ci.disabled", "cloud-init", "cloud-init is not disabled", _check_disabled),
    Check("ci.datasource", "cloud-init", "cloud-init found its provider", _check_datasource),
    Check("ci.instance", "cloud-init", "the disk belongs to this machine", _check_instance),
    Check(
        "ci.userdata", "cloud-init", "user-data is understood, its scripts succeed", _check_userdata
    ),
)
