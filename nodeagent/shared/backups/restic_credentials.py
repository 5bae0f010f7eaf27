"""The files `restic.*` of a cluster's directory, which hold the credentials of the storage."""

from __future__ import annotations

import re

from nodeagent.core.errors import Problem, Secret, SpecError

PREFIX = "restic."
VARIABLES_FILE = "restic.env"
MAX_CHARACTERS = 64_000  # of all files together; each node gets them in one key of Consul
_ASSIGNMENT = re.compile(r"""(?:export\s+)?([A-Za-z_]\w*)\s*=\s*(["']?)([^\0]*)\2""", re.ASCII)


def parse_variables(text: str, file: str) -> dict[str, Secret]:
    """Return the variables in lines of NAME=VALUE; raises SpecError, which shows no value."""
    variables = {}
    for number, line in enumerate(map(str.strip, text.splitlines()), start=1):
        if not line or line.startswith("#"):
            continue
        assignment = _ASSIGNMENT.fullmatch(line)
        if assignment is None:
            raise SpecError((Problem(file, number, "", "this is no line of the form NAME=VALUE"),))
        name = assignment[1]
        if name.startswith(("RESTIC_PASSWORD", "RESTIC_REPOSITORY")):
            message = "nodeagent sets it, from secrets.json and backups.volumes.repository"
            raise SpecError((Problem(file, number, name, message, "remove this line"),))
        variables[name] = Secret(assignment[3])
    return variables
