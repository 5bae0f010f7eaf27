"""Finds a variable's value in the login or the query of a URL, where it may need URL encoding.

https://www.rfc-editor.org/rfc/rfc3986#section-3.2.1
"""

from __future__ import annotations

import re
from typing import NamedTuple

from nodeagent.core.known_secrets import names_secret
from nodeagent.laptop.deploy.read.project import Place

_MAX_CONTEXT = 512  # the characters around a value that are examined
_MAX_OCCURRENCES = 20

_BEFORE_IN_LOGIN = re.compile(r"://[^\s/]*\Z")
_AFTER_IN_LOGIN = re.compile(r"(?::\S*?)?@|[^\s/?#]*@")
_BEFORE_IN_QUERY = re.compile(r"://\S*[?&;]([\w.-]+)=\Z")
_INVALID_ESCAPE = r"%(?![0-9A-Fa-f]{2})"
_BREAKS_LOGIN = re.compile(rf"[^A-Za-z0-9._~!$&'()*+,;=:%-]|{_INVALID_ESCAPE}")
_BREAKS_QUERY = re.compile(rf"[#&+\s]|{_INVALID_ESCAPE}")


class ValueInUrl(NamedTuple):
    name: str
    place: Place
    value: str
    url_start: str  # from `://` to the end of the value
    is_password: bool
    breaks_url: bool


def find_in_urls(name: str, value: str, text: str, place: Place) -> list[ValueInUrl]:
    """Return where a value is a part of a URL's login, or is a password in its query."""
    found, start = [], -1
    for _ in range(_MAX_OCCURRENCES if value else 0):
        start = text.find(value, start + 1)
        if start < 0:
            break
        end = start + len(value)
        before, after = text[max(start - _MAX_CONTEXT, 0) : start], text[end : end + _MAX_CONTEXT]
        login, query = _BEFORE_IN_LOGIN.search(before), _BEFORE_IN_QUERY.search(before)
        is_host = login is not None and login[0].endswith("@")
        if login and not is_host and _AFTER_IN_LOGIN.match(after):
            is_password = ":" in login[0][1:] or names_secret(name)
            breaks = _BREAKS_LOGIN.search(value) is not None
            found.append(ValueInUrl(name, place, value, login[0] + value, is_password, breaks))
        elif query and (names_secret(query[1]) or names_secret(name)):
            breaks = _BREAKS_QUERY.search(value) is not None
            found.append(ValueInUrl(name, place, value, query[0] + value, True, breaks))
    return found
