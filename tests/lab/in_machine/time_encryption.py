"""Prints the processor time in ms that the step `encryption` adds to a round of the agent."""

from __future__ import annotations

import time

from nodeagent.agent.features import encryption
from nodeagent.agent.steps import node_spec
from nodeagent.machine.host_wrappers import cached_consul, cached_host
from nodeagent.machine.local_host import local_host

ROUNDS = 20

host = local_host()
spec = node_spec.load(host)
total_s = 0.0
for number in range(ROUNDS + 1):
    cached = cached_consul(cached_host(host))
    began = time.process_time()
    assert encryption.diff(spec, encryption.observe(spec, cached)).is_done
    total_s += time.process_time() - began if number else 0  # the first one imports modules
print(round(total_s / ROUNDS * 1000))
