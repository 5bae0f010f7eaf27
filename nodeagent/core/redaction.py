"""The filters for secrets: a broad one for reports and bundles, and a narrow one for logs.

People share reports, which quote the logs, configuration and command lines of other programs. So
`Redactor` removes whatever looks like a secret. People read a log to learn what exactly was
written, so `LogFilter` removes only what is certainly one.

Hexadecimal digests and ids are kept, because they are needed for comparisons. No pattern recognises
half of a secret, so `shorten` redacts before it cuts.

No pattern finds a password that stands alone. So the filters are not what protects secrets from
workers: see shared/records/kv_keys.py. A command that was given secrets masks their values, with
core/known_secrets.py.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterator, Sequence
from typing import Any

from nodeagent.core.control_characters import one_line, sanitize

REDACTED = "[redacted]"
UUID = r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}"  # as Consul's tokens are
BASE64_KEY = r"[A-Za-z0-9+/]{43}="  # of 32 bytes

_SWARM_TOKEN = r"SWM(?:TKN|KEY)-1-[0-9a-zA-Z-]+"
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
    ("swarm-token", _SWARM_TOKEN),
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
    ("uuid-token", rf"(?i)(?<=token ){UUID}"),  # of Consul
)
# runc quotes a command that it cannot start, and swarmkit a variable that it cannot expand. The
# text may have been cut before the closing quote.
_COMMAND = (
    r'(?:exec:|expanding env) (?P<quote>\\*")'
    r'(?P<command>(?:\\{3}"|(?!(?P=quote))(?:\\.|[^\\\n]))+)'
)
# The keys of options whose whole value may be a secret: a proxy, or the URL of a log service.
_SECRET_KEY = rf"(?i){_PASSWORD}|passw|proxy|-url$"

# What is removed from a log, as in _PATTERNS. Each begins with plain text, which is found quickly.
_AFTER_NAME = r"""\\?["']? ?[:=] *\\?["']?"""
_LOG_PATTERNS = (
    _SWARM_TOKEN,
    # Not a port, nor an image's tag. A password may contain `@`, or `/` if the user has no `@`.
    r"""://(?:[^\s/:@"'|,\[]{0,128}:|[^\s/:"'|,\[]{1,128}:(?=[^\s/]{1,256}@))"""
    r"""(?![0-9]{1,5}[/?#|,;:'\\)\]>])(?P<secret>[^\s"@]{1,512}(?:@[^\s"@/?|,;\\]{0,64}){0,8})"""
    r"@(?!sha256:)",
    *(
        rf"{name}{_AFTER_NAME}(?P<secret>{UUID})"
        for name in ("CONSUL_HTTP_TOKEN", "X-Consul-Token", "SecretID", "token(?<=[?&]token)")
    ),
    *(
        rf"{name}{_AFTER_NAME}(?P<secret>{BASE64_KEY})"
        for name in ("cluster_key", "gossip_key", "encrypt")
    ),
)
_KEY_MARKER = r"-----(BEGIN|END) [A-Z0-9 ]{0,32}PRIVATE KEY(?: BLOCK)?-----"  # RFC 7468, RFC 9580
_KEY_LINE = r"(?<![A-Za-z0-9+/])(?=[a-z0-9+/]*[A-Z])(?:[A-Za-z0-9+/]|\\/){40,}=*"
_MAX_KEY_LINES = 200  # an RSA key of 16,384 bits has fewer
_MAX_OTHER_LINES = 20  # in a row, within a key: its headers, and the lines of other threads


class Redactor:
    """Removes secrets from texts, and counts them by the name of the pattern that found them."""

    def __init__(self) -> None:
        self.counts: dict[str, int] = {}

    def text(self, content: str) -> str:
        """Return a text with `[redacted]` in place of each secret, and no command's arguments."""
        if content.isidentifier() or not content:  # as most facts are
            return content
        content = self._without_arguments(content)
        if "PRIVATE KEY" in content:  # the pattern `pem` misses a key whose beginning is cut off
            content = "\n".join(without_private_keys(content.split("\n")))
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
            if all(isinstance(member, str) for member in value):  # they may be the lines of a log
                value = without_private_keys(value)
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
        replacement = _without_secret(match)
        if replacement != match[0]:
            self._count(rule)
        return replacement

    def _count(self, rule: str) -> None:
        self.counts[rule] = self.counts.get(rule, 0) + 1


def _without_secret(match: re.Match[str]) -> str:
    """Return a match without its secret; `password=` stays, to show what was there."""
    group = _secret_group(match)
    before = match.string[match.start() : match.start(group)]
    return before + REDACTED + match.string[match.end(group) : match.end()]


def _secret_group(match: re.Match[str]) -> str | int:
    return next((name for name in ("secret", "quoted") if match.groupdict().get(name)), 0)


@functools.cache
def _compiled_patterns() -> list[tuple[str, re.Pattern[str]]]:
    return [(rule, re.compile(pattern)) for rule, pattern in _PATTERNS]


def redact(text: str) -> str:
    """Return a text without whatever looks like a secret."""
    return Redactor().text(text)


def find_secrets(text: str) -> Iterator[str]:
    """Yield the parts of a text that look like secrets, except whole logins and queries of URLs."""
    for rule, pattern in _compiled_patterns():
        for match in () if rule.startswith("url-") else pattern.finditer(text):
            yield match[_secret_group(match)]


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


# -- Logs


class LogFilter:
    """Removes control characters and certain secrets from one log, which may arrive in parts."""

    def __init__(self) -> None:
        self._keys = _PrivateKeys()

    def lines(self, lines: Sequence[str]) -> list[str]:
        """Return the log's next lines, one for each of these. The time is linear in their size."""
        if not lines:
            return []
        text = "\n".join(lines)
        if text.count("\n") >= len(lines):
            text = "\n".join(line.replace("\n", " ") for line in lines)
        text = sanitize(text)
        for pattern in _LOG_PATTERNS:
            text = re.sub(pattern, _without_secret, text)
        return self._keys.remove(text.split("\n"))


def without_private_keys(lines: Sequence[str]) -> list[str]:
    """Return the lines of a log without its private keys. Call this before filtering each line."""
    return _PrivateKeys().remove(lines)


class _PrivateKeys:
    """Removes the base64 between the markers of a private key, and leaves all other text.

    A logger may put a prefix before each line of a key, and other lines between them. A marker may
    also stand alone, in an error message.
    """

    def __init__(self) -> None:
        self._is_at_start = True
        self._lines_left = 0  # until the key counts as ended; 0 outside of a key
        self._last_line = ""  # a pattern for the key's last line, which is too short to recognise

    def remove(self, lines: Sequence[str]) -> list[str]:
        is_at_start, self._is_at_start = self._is_at_start, False
        if not self._lines_left and "PRIVATE KEY" not in "".join(lines):
            return list(lines)
        if is_at_start:  # the last lines of a log may begin within a key
            marker = re.search(_KEY_MARKER, "\n".join(lines[:_MAX_KEY_LINES]))
            self._lines_left = _MAX_KEY_LINES if marker and marker[1] == "END" else 0
        return [self._line(each) if self._lines_left or "-----" in each else each for each in lines]

    def _line(self, line: str) -> str:
        parts, start = [], 0
        for marker in re.finditer(_KEY_MARKER, line):
            part = line[start : marker.start()]
            if start and self._lines_left and re.search("[A-Za-z0-9+/]{20}", part):
                part = REDACTED  # a whole key in one line, however its newlines are escaped
            parts += [self._part(part), marker[0]]
            start = marker.end()
            self._lines_left = _MAX_OTHER_LINES if marker[1] == "BEGIN" else 0
            self._last_line = ""
        return "".join([*parts, self._part(line[start:])])

    def _part(self, text: str) -> str:
        if not self._lines_left:
            return text
        if found := re.search(_KEY_LINE, text):
            self._lines_left = _MAX_OTHER_LINES
            if found.start() < MAX_LINE_LENGTH:  # the same prefix, with any numbers
                prefix = r"\d+".join(map(re.escape, re.split(r"\d+", text[: found.start()])))
                self._last_line = rf"^{prefix}(?P<secret>(?:[A-Za-z0-9+/=]|\\/)+)(?![^\"'\\])"
            return re.sub(_KEY_LINE, REDACTED, text)
        self._lines_left -= 1
        return re.sub(self._last_line, _without_secret, text) if self._last_line else text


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
