"""The requests that workers write to Consul's KV store, for a token or an Engine certificate.

Other nodes can read these keys, so the secrets in a request are sealed for the servers. Workers can
write anything to these keys, so an invalid request is read as None.
"""

from __future__ import annotations

import hashlib
import re
from typing import TypeVar

from nodeagent.core import json_records
from nodeagent.core.errors import Secret
from nodeagent.core.frozen_dataclass import frozen_dataclass

ADMITTED = "admitted"  # the servers' answer to a request that they grant
_ID = "[0-9a-f]{16}"
_MAX_CHARACTERS = 32_768  # of a request; with the answer it must fit Consul's limit of 512 KiB

AnyRequest = TypeVar("AnyRequest", "TokenRequest", "EngineRequest")


def request_id(token: Secret) -> str:
    """Return a digest of the requested token, which matches an answer to its request."""
    digest = hashlib.sha256(token.reveal().encode())
    return digest.hexdigest()[:16]


@frozen_dataclass
class TokenRequest:
    """A worker's request for a token of its own, and the servers' answer."""

    id: str  # a digest of the token
    generation: str
    sealed: str  # the token, which only servers can unseal
    answer: str = ""  # ADMITTED, or the reason for a refusal

    @classmethod
    def parse(cls, text: str | None) -> TokenRequest | None:
        """Return None if it is invalid: anybody with the user-data's token can write the key."""
        request = _parse_complete(TokenRequest, text)
        if request is None:
            return None
        if not (request.generation + request.sealed + request.answer).isprintable():
            return None
        if not re.fullmatch(_ID, request.id):
            return None
        if " " in request.generation:  # it becomes a word in the description of the token
            return None
        return request

    def dump(self) -> str:
        """Return the text that `parse` reads."""
        return json_records.dump(self)


@frozen_dataclass
class EngineRequest:
    """A worker's request for the certificate of its Engine's port, and the servers' answer."""

    id: str  # a digest of the Engine's token
    address: str  # the worker's cluster address
    serial: int  # of the worker's secrets; servers with a different serial do not answer
    request: str  # the certificate signing request, in PEM
    sealed: str  # the seed of the token, which only servers can unseal
    refusal: str = ""  # why the servers do not sign
    certificate: str = ""  # in PEM
    authorities: str = ""  # the CAs that Engines accept, in PEM

    @classmethod
    def parse(cls, text: str | None) -> EngineRequest | None:
        """Return None if it is invalid: the worker can write anything to the key."""
        request = _parse_complete(EngineRequest, text)
        if request is None:
            return None
        if not re.fullmatch(_ID, request.id):
            return None
        logged = request.address + request.refusal
        if not logged.isprintable():
            return None
        return request

    def dump(self) -> str:
        """Return the text that `parse` reads."""
        return json_records.dump(self)


def _parse_complete(request_type: type[AnyRequest], text: str | None) -> AnyRequest | None:
    """Return the request in a text; None if it is invalid, or too long to be answered.

    Unlike in other records, even a field that has a default must be present.
    """
    if not text or len(text) > _MAX_CHARACTERS:
        return None
    return json_records.parse_complete(request_type, text)
