"""A bundle: the facts and the verdict of `diagnose`, redacted, to be checked elsewhere.

It is one JSON object: `format`, `redactions` (how many secrets were redacted, by rule), `verdict`
as `diagnose --json` prints it, and `facts`, which `diagnose --facts FILE` reads on any machine.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

from nodeagent.core import file_limits, json_records, json_text
from nodeagent.core.errors import UsageError
from nodeagent.core.redaction import Redactor
from nodeagent.diagnose import diagnose
from nodeagent.diagnose.services.failures import ServiceFailure
from nodeagent.diagnose.services.on_worker import describe_code
from nodeagent.diagnose.services.serving import SILENCES
from nodeagent.diagnose.services.tasks import SERVICES
from nodeagent.diagnose.use.containers import CONTAINERS
from nodeagent.machine import input_file
from nodeagent.machine.linux.files import LocalFiles
from nodeagent.machine.model import JsonObject
from nodeagent.shared.findings import Facts
from nodeagent.shared.reports import diagnose_report
from nodeagent.spec import document

FORMAT = 1  # of the object around facts and verdict, which have versions of their own
LEFT_OUT = "what the application has printed is only in a bundle that was made --with-logs"
_CAUSES_WITHOUT_OUTPUT = ("exit-code", "exit-zero", "signal", "killed", "out-of-memory")


def write(path: Path, facts: Facts, took_s: float, *, only: Sequence[str], with_logs: bool) -> None:
    """Write the facts and their verdict to a file with mode 0600, or to standard output for `-`."""
    logs = "with applications' logs"
    if not with_logs:
        facts = without_application_logs(facts)
        logs = "without applications' logs (--with-logs adds them)"
    verdict = diagnose.diagnose(facts, only=only)
    text = pack(facts, diagnose_report.as_json(verdict, facts, took_s))
    if path == Path("-"):
        sys.stdout.write(text)
    else:
        files = LocalFiles()
        files.write(path, text, None if files.ignores_modes(path) else 0o600)  # it has no keys
    name = "the bundle" if path == Path("-") else path
    print(
        f"{name}: facts and verdict, {logs}. Only what looks like a secret is redacted, "
        "so read it before you share it.",
        file=sys.stderr,
    )


def read(path: Path) -> Facts:
    """Return the facts that `--bundle` wrote; raises UsageError if the file is not a bundle."""
    try:
        text = input_file.decode(document.read_bytes(path, file_limits.REPORT))
        return read_facts(text)
    except (OSError, ValueError) as error:
        not_a_bundle = f"is not what diagnose --bundle writes ({error})"
        reason = getattr(error, "strerror", not_a_bundle)
        raise UsageError(f"{input_file.display_name(path)}: {reason}") from error


def pack(facts: Facts, verdict: JsonObject) -> str:
    """Return the text of a bundle. Anything that looks like a secret is redacted once more."""
    redactor = Redactor()
    redacted_verdict = redactor.value(verdict)
    redacted_facts = redactor.value(facts.dump())
    bundle = {
        "format": FORMAT,
        "redactions": redactor.counts,
        "verdict": redacted_verdict,
        "facts": redacted_facts,
    }
    return json.dumps(bundle, indent=1) + "\n"


def without_application_logs(facts: Facts) -> Facts:
    """Return the facts without what containers and their health checks have printed."""
    sources, unknown = dict(facts.sources), dict(facts.unknown)
    for name, reduce in (
        (SERVICES.name, _reduce_services),
        (CONTAINERS.name, _reduce_containers),
        (SILENCES.name, _reduce_silences),
    ):
        try:
            if name in sources:
                sources[name] = reduce(sources.pop(name))
        except (ValueError, TypeError, KeyError):
            unknown[name] = "it is damaged in the bundle that was read"
    return Facts(sources, unknown)


def _reduce_silences(silences: Any) -> list[JsonObject]:
    return [each | {"log_lines": [LEFT_OUT]} for each in silences]


def _reduce_containers(containers: Any) -> Any:
    return [{**each, "last_words": ""} for each in containers]


def _reduce_services(services: Any) -> Any:
    failures = [
        {**each, "failure": _without_output(each["failure"])} for each in services["failures"]
    ]
    return {**services, "failures": failures}


def _without_output(stored: JsonObject) -> JsonObject:
    failure = json_records.from_json(ServiceFailure, stored)
    why = failure.explanation
    if not failure.log_lines and not why.kind.startswith("health-"):
        return stored
    cause = why.cause if why.kind in _CAUSES_WITHOUT_OUTPUT else describe_code(why.kind, why.nodes)
    why = replace(why, cause=cause, evidence=(LEFT_OUT,))
    return cast(JsonObject, json_records.to_json(replace(failure, explanation=why, log_lines=())))


def read_facts(text: str) -> Facts:
    """Read the facts from a bundle, or from a file of facts alone; raises ValueError if invalid."""
    bundle = json_text.parse(text)
    if isinstance(bundle, dict) and "facts" in bundle:
        return Facts.load(bundle["facts"])
    return Facts.load(bundle)
