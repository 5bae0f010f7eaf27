"""How many failing services, nodes and tasks are listed, asked about and examined."""

from __future__ import annotations

# Each node reads the servers' record in each round, so it has to be small.
MAX_FAILURES = 100
MAX_NODES = 20

MAX_REQUESTS = 40  # the answers are read in one transaction, for which Consul allows 64 keys
MAX_REQUESTS_PER_SERVICE = 8

MAX_REPORTS_BYTES = 131_072
ENGINE_LOG_LINES = 1000  # that are searched for the errors of tasks
MAX_FINDINGS = 100  # in a node's own diagnosis
MAX_EXAMINED = 8  # things of each kind, for one task
