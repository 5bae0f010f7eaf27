"""A bundle: the facts and the verdict of `diagnose`, without secrets, to be judged elsewhere.

It is one JSON object: `format`, `redactions` (how many secrets were redacted, by rule), `verdict`
as `diagnose --json` prints it, and `facts`, which `diagnose --facts FILE` reads on any machine.
"""

from __future__ import annotations

import json

from nodeagent.diagnose.findings import Facts
from nodeagent.machine import json_text
from nodeagent.machine.model import JsonObject
from nodeagent.machine.redaction import Redactor

FORMAT = 1  # of the object around facts and verdict, which have versions of their own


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


def read_facts(text: str) -> Facts:
    """Read the facts from a bundle, or from a file of facts alone; raises ValueError if invalid."""
    bundle = json_text.parse(text)
    if isinstance(bundle, dict) and "facts" in bundle:
        return Facts.load(bundle["facts"])
    return Facts.load(bundle)
