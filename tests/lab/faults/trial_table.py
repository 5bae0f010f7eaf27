"""All trials of tests/lab/faults/trials: one for each kind of advice that `diagnose` gives."""

from __future__ import annotations

import importlib
import pkgutil

from tests.lab.faults import trials
from tests.lab.faults.trials import Trial

TRIALS: dict[str, Trial] = {
    trial.name: trial
    for module in sorted(each.name for each in pkgutil.iter_modules(trials.__path__))
    for trial in importlib.import_module(f"tests.lab.faults.trials.{module}").TRIALS
}
#: The one that the gate tests. The campaign `diagnose_services` has all others.
IN_THE_GATE = ("C2-health-check-without-curl",)
