"""Gives consul.json and keys.json the key names of the installed Consul's own manual.

Both files are rendered with the names of 1.8. Later versions have deprecated some of them, and no
version starts with a key that it does not know. The version is the one that the binary printed at
its installation, since a tag need not be true. So names change only with the binary, and never
restart a Consul by themselves. A Consul in the System Engine keeps the names of 1.8.
"""

from __future__ import annotations

import json
from typing import Any

from nodeagent.core import json_text
from nodeagent.shared.consul_version import is_at_least

# https://developer.hashicorp.com/consul/docs/reference/agent/configuration-file/acl
_TOKENS_RENAMED_IN = (1, 11)
_TOKEN_NAMES = {"agent_master": "agent_recovery", "master": "initial_management"}
# https://developer.hashicorp.com/consul/docs/reference/agent/configuration-file/tls
_TLS_MOVED_IN = (1, 12)
_TLS_SECTIONS = {
    "verify_incoming": "defaults",
    "verify_outgoing": "defaults",
    "verify_server_hostname": "internal_rpc",
    "ca_file": "defaults",
    "cert_file": "defaults",
    "key_file": "defaults",
}


def in_config(config: dict[str, Any], version: str) -> dict[str, Any]:
    """Return the content of consul.json with this version's names."""
    if not is_at_least(version, _TLS_MOVED_IN):
        return config
    renamed: dict[str, Any] = {}
    for name, value in config.items():
        if section := _TLS_SECTIONS.get(name):
            renamed.setdefault("tls", {}).setdefault(section, {})[name] = value
        else:
            renamed[name] = value
    return renamed


def in_keys(text: str, version: str) -> str:
    """Return the text of keys.json with this version's names; a damaged one as it is."""
    names = _TOKEN_NAMES
    if not is_at_least(version, _TOKENS_RENAMED_IN):
        names = {new: old for old, new in names.items()}
    try:
        keys = json_text.parse(text)
        tokens = keys["acl"]["tokens"]
        keys["acl"]["tokens"] = {names.get(name, name): token for name, token in tokens.items()}
    except (ValueError, TypeError, KeyError, AttributeError):
        return text
    return text if names.keys().isdisjoint(tokens) else json.dumps(keys, indent=1) + "\n"
