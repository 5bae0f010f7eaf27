"""How long each journey may take. Who adds a step to a journey that is full takes another out."""

from __future__ import annotations

from collections.abc import Mapping

#: The one that `make test` runs.
FIRST = "first_cluster"
#: In seconds of the clock, beside two other journeys on two processors. The longest begin first.
BUDGETS_S: Mapping[str, int] = {
    "loss": 1350,
    "readme": 600,  # alone
    "under_load": 750,
    "security": 650,
    "laptop": 650,
    "diagnose": 600,
    "machine_life": 550,
    "applications": 450,
    "volumes": 400,
    "classic": 400,
    "installation": 300,
    "engines": 300,
    "adoption": 250,
    FIRST: 280,
}
