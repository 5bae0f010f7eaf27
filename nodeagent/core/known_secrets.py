"""Masks the secrets that a command was given, which no pattern of core/redaction.py would find.

A program may print a secret encoded or quoted, or only a part of it, because a URL parser has cut
it at a special character. All of these are masked.

A value such as `postgres` or `1` is masked only where a password stands. Masking it everywhere
would make a log unreadable, break the commands that we print, and reveal the value.
"""

from __future__ import annotations

import base64
import functools
import json
import re
import string
from collections.abc import Iterable, Iterator
from urllib.parse import quote, quote_plus, unquote

from nodeagent.core.control_characters import sanitize
from nodeagent.core.redaction import REDACTED, find_secrets

MIN_LENGTH = 4  # of a text that is masked wherever it is a whole word
MIN_NUMBER_LENGTH = 6  # shorter numbers may be ports or years
MIN_EMBEDDED_LENGTH = 12  # of a text that is masked even within a word
MAX_PASSWORD_LENGTH = 256  # a longer value is not split into parts
MAX_SEARCHED_LENGTH = 2**16  # of a text that is searched for the secrets in it
_CONTEXT_LENGTH = 150

_SECRET_NAME = re.compile(
    r"(?i)pass(?:word|wd|phrase)|secret|token|credential|webhook|(?:pass|key|pwd?)s?(?![a-z])"
    r"|(?<![a-z])(?:auth|salt|pepper|pin|private|encrypt)(?![a-z])"
)
# As in TOKEN_TTL or PASSWORD_FILE. PWD is the working directory.
_SETTING_NAME = re.compile(
    r"(?i)(?:^|_)(?:file|path|dir|host|port|user|username|name|id|ttl|timeout|type|method|mode"
    r"|length|algorithm|header|prefix|enabled|sha|commit|revision|version|tag|digest)$"
    r"|^(?:old)?pwd$|(?<!webhook)_ur[il]$"
)
_PATH = re.compile(r"\.?(?:/[a-z][\w.-]*){2,}")
_RANDOM = re.compile(r"(?=.*[0-9].*[A-Za-z].*[0-9])[\w+/=-]*[A-Za-z0-9]{16}[\w+/=-]*")
# The password may contain any character, so it ends at the last `@`. It does not begin as a port.
_URL_PASSWORD = re.compile(r"://[^\s/:]{0,128}:(?!\d{1,5}[/,])((?:(?!://)\S){1,512})@(?!sha256:)")
_PART = re.compile(r"[\w.~-]+")  # what no parser of URLs, options or shell words splits
_SCHEME = re.compile(r"[a-z][\w+:-]*://")
_SINGLE_WORD = re.compile(r"\w\S{3,}(?<![:,{])")  # and not a key of JSON or YAML
_PEM_MARKER = re.compile(r"-----[A-Z0-9 ]+-----")

_COMMON_WORDS = frozenset(
    """true false null none default enabled disabled required optional auto trust basic bearer
    production prod development staging test testing local localhost debug info warn warning error
    password pass secret token admin root user guest example server service database data
    postgres postgresql mysql mariadb mongo redis http https
    create update replace remove unchanged config network volume""".split()  # noqa: SIM905 - compact
)

_LOWER_CASE = str.maketrans(string.ascii_uppercase, string.ascii_lowercase)
# What may precede a word: a character that is not a letter or a digit, or an escape sequence.
_WORD_START = re.compile(r"(?:\A|[\W_]|%[0-9a-f]{2}|\\[nrt]|\\u[0-9a-f]{4}|\x1b\[[0-9;]*[a-z])\Z")
_PASSWORD_START = re.compile(
    r"""(?:://[^\s/:@]*:|(?:password|passwd|pwd|secret)\\?["']? ?[=:] ?\\?["']?)\Z"""
)
_PORT_START = re.compile(r"://[^\s/:@]*:\Z")
_QUOTE_START = re.compile(r"""["']:?\Z""")  # as in `invalid port ":abc"`
_JSON_KEY = re.compile(r'\n +"\w+": ')


# -- Which values are secrets


def names_secret(name: str) -> bool:
    """Whether a variable holds a secret, and not a setting about one, judging by its name."""
    return bool(_SECRET_NAME.search(name)) and not _SETTING_NAME.search(name)


@functools.lru_cache(maxsize=4096)  # a stack's services often share their variables
def secrets_in_variable(name: str, value: str) -> tuple[str, ...]:
    """Return a variable's value if that is a secret, or else the secrets within it."""
    if not value or _PATH.fullmatch(value):
        return ()
    is_random = _is_random(value) and not _SETTING_NAME.search(name)
    if names_secret(name) or is_random:
        return (value,)
    return tuple(secrets_in_text(value))


def secrets_in_text(text: str) -> Iterator[str]:
    """Yield the passwords in a text's URLs, options and assignments."""
    text = text[:MAX_SEARCHED_LENGTH]
    if re.search(r"[\s:=]", text):
        yield from _URL_PASSWORD.findall(text)
        yield from (each for each in find_secrets(text) if not each.startswith(("$", "/run/")))


def _is_random(text: str) -> bool:
    return len(text) <= MAX_PASSWORD_LENGTH and _RANDOM.fullmatch(text) is not None


# -- Masking


class KnownSecrets:
    """Replaces the secrets that were added, in any case of their letters, with `[redacted]`."""

    def __init__(self) -> None:
        self._values: set[str] = set()
        self._needles: set[str] = set()  # in lower case
        self._public_texts: set[str] = set()

    def add(self, values: Iterable[str]) -> None:
        for value in set(values) - self._values:
            self._values.add(value)
            needles = (" ".join(each.split()) for each in _needles(sanitize(value).strip()))
            self._needles |= {each.translate(_LOWER_CASE) for each in needles if each}

    def add_public(self, texts: Iterable[str]) -> None:
        """Add names that the output needs, so that a secret that is such a name stays readable."""
        self._public_texts |= {text.translate(_LOWER_CASE) for text in texts}

    def masked(self, text: str) -> str:
        """Return a text without the secrets. Indented JSON stays valid, and keeps its keys."""
        lower = text.translate(_LOWER_CASE)
        spans = [span for needle in self._needles for span in self._spans(needle, lower)]
        if "…" in lower or "..." in lower:
            spans += self._shortened_spans(lower)
        parts: list[str] = []
        position = 0
        for start, end in sorted(spans):
            if start > position or not parts:
                parts += [text[position:start], REDACTED]
            position = max(position, end)
        return "".join([*parts, text[position:]])

    def _spans(self, needle: str, text: str) -> Iterator[tuple[int, int]]:
        if needle.partition(" ")[0] not in text:
            return
        is_common = self._is_common(needle)
        is_distinctive = len(needle) >= (MIN_NUMBER_LENGTH if needle.isdigit() else MIN_LENGTH)
        # A line may have been wrapped at any space.
        for found in re.finditer(r"\s+".join(map(re.escape, needle.split(" "))), text):
            start, end = found.span()
            before, after = text[max(start - _CONTEXT_LENGTH, 0) : start], text[end : end + 1]
            if is_common or not is_distinctive:
                is_secret = _is_password_place(before, needle, after, is_common=is_common)
            elif _JSON_KEY.fullmatch(text, max(text.rfind("\n", 0, start), 0), end + 3):
                is_secret = False
            else:
                is_secret = len(needle) >= MIN_EMBEDDED_LENGTH or _is_word(before, needle, after)
            if is_secret:
                yield start, end

    def _is_common(self, needle: str) -> bool:
        if needle in _COMMON_WORDS:
            return True
        for text in self._public_texts:
            before, found, after = text.partition(needle)
            if found and len(needle) >= 2 and _is_word(before, needle, after[:1]):
                return True
        return False

    def _shortened_spans(self, text: str) -> Iterator[tuple[int, int]]:
        """Yield the beginnings of secrets at which a long line was cut."""
        for ellipsis in re.finditer(r"…|\.\.\.", text):
            end = ellipsis.start()
            for needle in self._needles:
                start = text.rfind(needle[:MIN_LENGTH], max(end - len(needle), 0), end)
                is_cut = start >= 0 and needle.startswith(text[start:end])
                if is_cut and len(needle) > MIN_LENGTH and not self._is_common(text[start:end]):
                    yield start, end


def _is_word(before: str, needle: str, after: str) -> bool:
    starts = not needle[0].isalnum() or _WORD_START.search(before[-12:]) is not None
    return starts and not (needle[-1].isalnum() and after.isalnum())


def _is_password_place(before: str, needle: str, after: str, *, is_common: bool) -> bool:
    if after.isalnum() or needle in ("true", "false"):
        return False
    if needle.isdigit() and _PORT_START.search(before):
        return after not in ("", "/") and not after.isspace()
    is_quoted = after in ('"', "'", "\\") and _QUOTE_START.search(before) is not None
    may_be_other_word = is_common or needle.isdigit()
    return _PASSWORD_START.search(before) is not None or (is_quoted and not may_be_other_word)


def _needles(value: str) -> Iterator[str]:
    """Yield the texts that reveal a secret or a part of it."""
    if "\n" in value or len(value) > MAX_PASSWORD_LENGTH or value.startswith('{"'):
        yield from _document_needles(value)
        return
    passwords = {value}
    if _SCHEME.match(value):  # the other parts of a URL are ordinary words
        passwords = set(secrets_in_text(value))
        yield from _encodings(value)
        yield from filter(_is_random, _PART.findall(value))
    for password in passwords:
        for form in {password, unquote(password)}:
            yield from _encodings(form)
            yield from _parts(form)


def _document_needles(document: str) -> Iterator[str]:
    """A key or a configuration file is masked by its lines, and by the secrets within it."""
    for line in map(str.strip, _PEM_MARKER.sub("", document).split("\n")):
        if len(line) >= MIN_EMBEDDED_LENGTH or _SINGLE_WORD.fullmatch(line):
            yield line
    for secret in secrets_in_text(document):
        if "\n" not in secret and len(secret) < min(len(document), MAX_PASSWORD_LENGTH):
            yield from _needles(secret)
    yield from filter(_is_random, re.findall(r"[\w+/-]+", document[:MAX_SEARCHED_LENGTH]))


def _parts(password: str) -> Iterator[str]:
    """Yield what remains if a password is cut at a special character, and the words between."""
    words = _PART.findall(password)
    if " " in password:  # the words of a passphrase are too ordinary
        words = [word for word in words if not (word.isalpha() and word.islower())]
    yield from (word for word in words if len(word) >= MIN_LENGTH)
    for cut in re.finditer(r"[^\w.~-]", password):
        yield password[: cut.start()]
        if len(rest := password[cut.end() :]) >= MIN_LENGTH and " " not in password:
            yield rest


def _encodings(value: str) -> Iterator[str]:
    """Yield a value as URLs, JSON, Python, shells, SQL, HTML and base64 write it."""
    data = value.encode(errors="replace")
    yield value
    if len(value) >= 2 * MIN_LENGTH:
        yield base64.b64encode(data).decode().rstrip("=")
    if value.isascii() and value.isalnum():
        return
    yield from (quote(data, safe) for safe in ("", "/", "!*'()", "!$&'()*+,;=:"))
    yield quote_plus(data)
    for escaped in {json.dumps(value, ensure_ascii=each)[1:-1] for each in (True, False)}:
        yield from (escaped, json.dumps(escaped)[1:-1], escaped.replace("/", "\\/"))
        yield re.sub("[<>&]", lambda found: f"\\u{ord(found[0]):04x}", escaped)  # as Go does
    yield repr(value)[1:-1]
    yield from (value.replace("'", quoted) for quoted in ("''", "'\\''", "'\"'\"'"))
    yield value.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;")
