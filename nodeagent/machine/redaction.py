"""Nothing that looks like a secret leaves a node by `diagnose`, wherever it was read.

Sources read logs, configuration and command lines of other programs, so a secret may stand in any
text. A text is therefore searched for what secrets look like, whatever its source. Digests in hex
and ids stay: they are what is compared.
"""

from __future__ import annotations

import re
from typing import Any

# By the name of the rule, which a bundle counts: Swarm's join tokens and unlock keys; private keys
# in PEM, also without their end; credentials in URLs; values behind a word such as `password`; 32
# bytes in base64, as gossip keys are; and a UUID behind the word `token`, as Consul's tokens are.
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
    """Takes secrets out of texts, and counts what it took by the rule that found it."""

    def __init__(self) -> None:
        self.taken: dict[str, int] = {}

    def text(self, words: str) -> str:
        """Return a text with `[redacted]` in place of each secret."""
        for rule, pattern in PATTERNS:
            words, count = pattern.subn(_replacement, words)
            if count:
                self.taken[rule] = self.taken.get(rule, 0) + count
        return words

    def value(self, value: Any) -> Any:
        """Return the same JSON value with every text in it scrubbed; keys stay as they are."""
        if isinstance(value, str):
            return self.text(value)
        if isinstance(value, dict):
            return {key: self.value(member) for key, member in value.items()}
        if isinstance(value, list | tuple):
            return [self.value(member) for member in value]
        return value


def _replacement(secret: re.Match[str]) -> str:
    """Keep the word before a value, `password=`, which tells what was there."""
    name = secret.groupdict().get("name") or ""
    return f"{name}[redacted]"
