"""Removes anything that looks like a secret from the output of `diagnose`.

Fact sources read the logs, configuration and command lines of other programs, so any text may
contain a secret. Every text is therefore searched for the patterns of secrets, whatever its source.
Hexadecimal digests and ids are kept, because they are needed for comparisons.
"""

from __future__ import annotations

import re
from typing import Any

# Each pattern has the name under which a bundle counts its matches. They find: Swarm's join tokens
# and unlock keys; private keys in PEM, even if truncated; credentials in URLs; values after a word
# such as `password`; 32 bytes in base64, as gossip keys are; and a UUID after the word `token`, as
# Consul's tokens are.
PATTERNS = (
    ("swarm-token", re.compile(r"SWM(?:TKN|KEY)-1-[0-9a-zA-Z-]+")),
    (
        "pem",
        re.compile(
            r"-----BEGIN (?P<label>[A-Z ]*(?:KEY|SECRET)[A-Z ]*)-----"
            r".*?(?:-----END (?P=label)-----|\Z)",
            re.S,
        ),
    ),
    ("url-userinfo", re.compile(r"(?<=://)[^/@\s:]*:[^/@\s]+(?=@)")),
    (
        "named",
        re.compile(
            r"(?i)(?<![a-z])(?P<name>(?:x-consul-)?(?:token|secret|password|passwd|encrypt|api[_-]?key|secretid|"
            r"cluster[_-]?key|gossip[_-]?key|access[_-]?key)\"?\s*[:=]\s*\"?)(?P<value>[^\s\",;}]{6,})"
        ),
    ),
    (
        "base64",
        re.compile(
            r"(?<![A-Za-z0-9+/=])(?=[A-Za-z0-9+/]*[A-Z])(?=[A-Za-z0-9+/]*[a-z])(?=[A-Za-z0-9+/]*[0-9+])[A-Za-z0-9+/]{43}=(?![A-Za-z0-9+/=])"
        ),
    ),
    ("uuid-token", re.compile(r"(?i)(?<=token )[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")),
)


class Redactor:
    """Removes secrets from texts, and counts them by the name of the pattern that found them."""

    def __init__(self) -> None:
        self.counts: dict[str, int] = {}

    def text(self, content: str) -> str:
        """Return a text with `[redacted]` in place of each secret."""
        for rule, pattern in PATTERNS:
            content, count = pattern.subn(_replacement, content)
            if count:
                self.counts[rule] = self.counts.get(rule, 0) + count
        return content

    def value(self, value: Any) -> Any:
        """Return a JSON value with every string in it redacted; keys stay as they are."""
        if isinstance(value, str):
            return self.text(value)
        if isinstance(value, dict):
            return {key: self.value(member) for key, member in value.items()}
        if isinstance(value, list | tuple):
            return [self.value(member) for member in value]
        return value


def _replacement(secret: re.Match[str]) -> str:
    """Return what replaces a secret; a prefix such as `password=` stays, to show what was there."""
    name = secret.groupdict().get("name") or ""
    return f"{name}[redacted]"
