"""Valid specs for tests, as a file's text and as an object."""

from __future__ import annotations

import functools

from nodeagent.spec.spec import NodeSpec, Spec, parse

#: A node.yaml for the only server of a cluster without keys and certificates.
SPEC = """\
cluster: demo
role: server
servers: 1
address: 10.10.0.0/16
join: []
security: off
"""


def make_spec(role: str = "server", **changes: object) -> NodeSpec:
    """Return the spec of a node in a secured cluster of three servers.

    `changes` replaces or adds keys of node.yaml; each value is written there as it is.
    """
    keys = {
        "cluster": "demo",
        "role": role,
        "servers": 3,
        "address": "10.10.0.0/16",
        "join": "[10.10.0.11, 10.10.0.12, 10.10.0.13]",
        **changes,
    }
    text = "".join(f"{key}: {value}\n" for key, value in keys.items())
    return _parse_once(text)


@functools.cache
def _parse_once(text: str) -> NodeSpec:
    return NodeSpec(parse(text, "test", Spec))
