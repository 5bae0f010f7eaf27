"""What workers ask of the servers, through Consul's KV: a token, and an Engine's certificate.

Others can read there, so what is secret in a request is sealed for the servers. Workers can write
anything there, so what is no request is read as None.
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
import re
from dataclasses import dataclass
from typing import Any

from nodeagent.errors import Secret
from nodeagent.machine import json_text

ADMITTED = "admitted"  # the servers' answer to a request that they grant
_ID = "[0-9a-f]{16}"
_MAX_CHARACTERS = 32_768  # of a request; Consul takes no answer that is longer than 512 KiB


def request_id(token: Secret) -> str:
    """Return a digest of the token that is asked for, by which an answer belongs to its request."""
    digest = hashlib.sha256(token.reveal().encode())
    return digest.hexdigest()[:16]


@dataclass(frozen=True)
class Request:
    """A worker's request for a token of its own, and the servers' answer."""

    id: str  # a digest of the token
    generation: str
    sealed: str  # the token, for servers alone
    answer: str = ""  # ADMITTED, or why not

    @classmethod
    def parse(cls, text: str | None) -> Request | None:
        """None for what is not one: anybody with a token of the user-data can write there."""
        values = _fields_in(text, cls)
        if values is None:
            return None
        for value in values.values():
            if not isinstance(value, str) or not value.isprintable():
                return None
        request = cls(**values)
        if not re.fullmatch(_ID, request.id):
            return None
        if " " in request.generation:  # it becomes a word in the description of the token
            return None
        return request

    def dump(self) -> str:
        """Return the text that `parse` reads."""
        return json.dumps(dataclasses.asdict(self))


@dataclass(frozen=True)
class EngineRequest:
    """A worker's request for the certificate of its Engine's port, and the servers' answer."""

    id: str  # a digest of the Engine's token
    address: str  # the worker's in the cluster's network
    serial: int  # of the worker's secrets: servers that have others do not answer
    request: str  # to the CA, in PEM
    sealed: str  # what the token derives from, for servers alone
    refusal: str = ""  # why the servers do not sign
    certificate: str = ""  # in PEM
    authorities: str = ""  # the CAs that Engines accept, in PEM

    @classmethod
    def parse(cls, text: str | None) -> EngineRequest | None:
        """None for what is not one: the worker can write anything there."""
        values = _fields_in(text, cls)
        if values is None:
            return None
        for name, value in values.items():
            expected_type = int if name == "serial" else str
            if not isinstance(value, expected_type):
                return None
        request = cls(**values)
        if not re.fullmatch(_ID, request.id):
            return None
        logged = request.address + request.refusal
        if not logged.isprintable():
            return None
        return request

    def dump(self) -> str:
        """Return the text that `parse` reads."""
        return json.dumps(dataclasses.asdict(self))


def _fields_in(text: str | None, cls: type[Request | EngineRequest]) -> dict[str, Any] | None:
    """The values for the fields of `cls` in a JSON object.

    None where one is missing, and for a text that is too long to be answered.
    """
    if not text or len(text) > _MAX_CHARACTERS:
        return None
    names = [field.name for field in dataclasses.fields(cls)]
    try:
        data = json_text.parse(text)
        return {name: data[name] for name in names}
    except (ValueError, TypeError, KeyError):
        return None
