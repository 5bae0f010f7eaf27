"""How long each journey may take. Who adds a step to a journey that is full takes another out."""

from __future__ import annotations

from collections.abc import Mapping

#: The one that `make test` runs.
FIRST = "first_cluster"
#: In seconds of the clock, beside two other journeys on two processors of 2.6 GHz, with the lab's
#: images cached. The longest begin first.
BUDGETS_S: Mapping[str, int] = {
    "loss": 700,
    "readme": 480,  # alone
    "laptop": 420,
    "diagnose": 400,
    "machine_life": 400,
    FIRST: 270,  # beside the contract tests
    "applications": 270,
    "volumes": 220,
    "adoption": 210,
    "repository": 150,
    "installation": 130,
    "classic": 80,
    "engines": 60,
}
