"""How long each journey may take. Who adds a step to a journey that is full takes another out."""

from __future__ import annotations

from collections.abc import Mapping

#: The one that `make test` runs.
FIRST = "first_cluster"
#: In seconds of the clock, beside two other journeys on two processors. The longest begin first.
BUDGETS_S: Mapping[str, int] = {
    "under_load": 1400,
    "loss": 1350,
    "trouble": 950,
    "security": 900,
    "machine_life": 880,
    "classic": 550,
    "applications": 500,
    "adoption": 480,
    "installation": 450,
    "engines": 400,
    FIRST: 250,
}
