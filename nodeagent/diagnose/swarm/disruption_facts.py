"""Facts about the services that could start away from their data, as a server has published."""

from __future__ import annotations

from nodeagent.agent.steps.disruption.observe_quorums_and_data import parse_local_data
from nodeagent.core import json_records
from nodeagent.diagnose.baseline.facts import read_consul_key
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.machine.model import JsonObject, short_hostname
from nodeagent.shared.records.kv_keys import KvKeys


def _local_data(context: Context) -> list[JsonObject]:
    """Return each `LocalData` as JSON: on a server those of all nodes, on a worker its own."""
    spec = context.spec
    if spec is None:
        return []
    own_name = short_hostname(context.probes.hostname())
    published = parse_local_data(read_consul_key(context, KvKeys(spec.key_prefix).local_data))
    return [
        json_records.to_json(each) for each in published if spec.is_server or each.node == own_name
    ]


LOCAL_DATA = FactSource("swarm.data", _local_data)
SOURCES = (LOCAL_DATA,)
