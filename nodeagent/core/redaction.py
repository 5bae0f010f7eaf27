"""The one filter for secrets in bundles, logs and reports.

Those quote the logs, configuration and command lines of other programs, so any text may contain a
secret. Hexadecimal digests and ids are kept, because they are needed for comparisons. No pattern
recognises half of a secret, so `shorten` redacts before it cuts.

No pattern finds a password that stands alone. So this filter is not what protects secrets from
workers: see shared/records/kv_keys.py.
"""

from __future__ import annotations

import functools
import re
from typing import Any

from nodeagent.core.control_characters import one_line

REDACTED = "[redacted]"

_PASSWORD = r"password|passwd|passphrase|pwd|secret|token|credentials?|api[_-]?key"
_SECRET_NAME = rf"(?:{_PASSWORD}|pass|key|encrypt)"
# Its quotes may be escaped, as in the journal.
_QUOTED = r"""(?P<quote>\\?["'])(?P<quoted>(?:(?!(?P=quote))(?:\\.|[^\\])){1,4096})(?=(?P=quote))"""
# It ends at a space, at the next option of a mount, or at a closing quote. CIFS doubles a comma.
_WORD = r"""(?:,,|["'](?=\w)|\\(?!")|,(?![\w-]+=|\s|$)|[^\s,"'\\])+"""
_VALUE = rf"""(?:{_QUOTED}|(?:\\?["'](?=\w))?(?P<secret>{_WORD}))"""

# Each pattern has the name under which a bundle counts its matches. What is removed is the group
# `secret` or `quoted`, or else the whole match.
_PATTERNS = (
    ("swarm-token", r"SWM(?:TKN|KEY)-1-[0-9a-zA-Z-]+"),
    (
        "pem",  # a private key, even if truncated
        r"(?s)-----BEGIN (?P<label>[A-Z ]*(?:KEY|SECRET)[A-Z ]*)-----"
        r".*?(?:-----END (?P=label)-----|\Z)",
    ),
    (
        "url-userinfo",
        r"""://(?P<secret>(?:[^/\s"]{1,512}|[^/@\s:"]{0,128}:(?![0-9]{1,5}/)[^\s"]{1,512}?))"""
        r"@(?!sha256:)",
    ),
    ("url-query", r"""://[^\s?"]{1,512}\?(?P<secret>[^\s"=]{0,128}=[^\s"\\]+)"""),
    (
        "login",  # USER:PASSWORD@HOST without a scheme, or after curl's option
        r"""(?<![\w./:@-])[\w.-]{1,64}:(?!//)(?P<secret>[^\s"]{1,256})@(?!sha256:)(?=[\w\[])""",
    ),
    ("login", r"""\s(?:-u ?|--user[ =])\\?["']?[A-Za-z][\w.@-]{0,63}:(?P<secret>[^\s"'\\]+)"""),
    ("option", rf"(?i)\s--[\w-]{{0,32}}(?:{_PASSWORD}|pass) +(?![-/]){_VALUE}"),
    ("option", rf"\b(?:mysql|mariadb).{{0,200}}? -p{_VALUE}"),
    ("option", rf"\b(?:redis-cli.{{0,200}}? -a|sshpass -p) {_VALUE}"),
    (
        "header",
        r"""(?i)(?:authorization\\?["']?[:=] ?\\?["']?\w+ |\bbearer (?=[\w.~+/=-]{16}))"""
        r"""(?P<secret>[^\s"'\\]+)""",
    ),
    ("named", rf"(?i){_SECRET_NAME}\w{{0,20}}=(?!/[a-z]+/|\*\*\*){_VALUE}"),  # no path or mask
    (
        "named",  # as in JSON, YAML and HCL. After a path, a colon begins an error.
        rf"(?i)(?<![\w/.-])[\w.-]{{0,64}}?(?:{_PASSWORD}|secretid|encrypt|[_-]pass"
        r"|(?:secret|cluster|gossip|access|private)[_-]?key)"
        rf"""\\?["']?(?: ?:| =) *(?:{_QUOTED}|"?(?P<secret>[^\s"',;}}\\]{{6,}}))""",
    ),
    ("variable", r"invalid environment variable: [^=\n]{0,128}=(?P<secret>.+)"),  # moby's opts
    (
        "base64",  # 32 bytes, as gossip keys are
        r"(?<![A-Za-z0-9+/=])(?=[A-Za-z0-9+/]{43}=(?![A-Za-z0-9+/=]))"
        r"(?=[A-Za-z0-9+/]*[A-Z])(?=[A-Za-z0-9+/]*[a-z])(?=[A-Za-z0-9+/]*[0-9+]).{44}",
    ),
    ("uuid-token", r"(?i)(?<=token )[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}"),  # of Consul
)
# runc quotes a command that it cannot start, and swarmkit a variable that it cannot expand. The
# text may have been cut before the closing quote.
_COMMAND = (
    r'(?:exec:|expanding env) (?P<quote>\\*")'
    r'(?P<command>(?:\\{3}"|(?!(?P=quote))(?:\\.|[^\\\n]))+)'
)
# The keys of options whose whole value may be a secret: a proxy, or the URL of a log service.
_SECRET_KEY = rf"(?i){_PASSWORD}|passw|proxy|-url$"


class Redactor:
    """Removes secrets from texts, and counts them by the name of the pattern that found them."""

    def __init__(self) -> None:
        self.counts: dict[str, int] = {}

    def text(self, content: str) -> str:
        """Return a text with `[redacted]` in place of each secret, and no command's arguments."""
        if content.isidentifier() or not content:  # as most facts are
            return content
        return self.without_secrets(self._without_arguments(content))

    def without_secrets(self, content: str) -> str:
        """Like `text`, but keeps commands. Only this takes a short time for any long text."""
        for rule, pattern in _compiled_patterns():
            content = pattern.sub(functools.partial(self._replacement, rule), content)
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

    def _without_arguments(self, content: str) -> str:
        for _, command in re.findall(_COMMAND, content):
            program, space, _ = command.partition(" ")
            name, equals, _ = program.partition("=")
            short = name + (f"={REDACTED}" if equals else "") + (" …" if space else "")
            if short != command:
                self._count("command")
                content = content.replace(command, short)
                # runc repeats it without quotes, so with fewer escapes.
                content = content.replace(command.replace('\\\\"', '"'), short)
                content = content.replace(command.replace('\\"', '"'), short)
        return content

    def _replacement(self, rule: str, match: re.Match[str]) -> str:
        """Return a match without its secret; `password=` stays, to show what was there."""
        group = next((name for name in ("secret", "quoted") if match.groupdict().get(name)), 0)
        if match[group] != REDACTED:
            self._count(rule)
        before = match.string[match.start() : match.start(group)]
        return before + REDACTED + match.string[match.end(group) : match.end()]

    def _count(self, rule: str) -> None:
        self.counts[rule] = self.counts.get(rule, 0) + 1


@functools.cache
def _compiled_patterns() -> list[tuple[str, re.Pattern[str]]]:
    return [(rule, re.compile(pattern)) for rule, pattern in _PATTERNS]


def redact(text: str) -> str:
    """Return a text without whatever looks like a secret."""
    return Redactor().text(text)


def is_secret_name(name: str) -> bool:
    """Whether the name of a variable or a label says that its value is a secret."""
    return re.search(rf"(?i){_SECRET_NAME}", name) is not None


def redact_options(value: Any, key: str = "") -> Any:
    """Return the Engine's options, at any depth, without texts that their keys mark as secret."""
    if isinstance(value, dict):
        return {name: redact_options(inner, name) for name, inner in value.items()}
    if isinstance(value, list):
        return [redact_options(entry, key) for entry in value]
    if isinstance(value, str) and re.search(_SECRET_KEY, key):
        return REDACTED
    return value


# -- Shortening

MAX_LINE_LENGTH = 600
_ELLIPSIS = " …"


def shorten(text: str, max_length: int) -> str:
    """Return a text of at most `max_length` characters, which ends with `…` if words are left out.

    A word is cut only if it takes more than half of that length, as a line of JSON does. Secrets
    are removed before the cut, since no filter could recognise them afterwards.
    """
    if len(text) > max_length:
        text = redact(text)
    if len(text) <= max_length:
        return text
    room = max_length - len(_ELLIPSIS)
    end_of_word = text.rfind(" ", room // 2, room + 1)
    if end_of_word < 0:
        return f"{text[: max_length - 1]}…"
    return text[:end_of_word].rstrip(" ,;:") + _ELLIPSIS


def safe_line(text: str, max_length: int = MAX_LINE_LENGTH) -> str:
    """Return a text as one printable line without secrets, cut between words if it is too long."""
    return shorten(redact(one_line(" ".join(text.split()))), max_length)
