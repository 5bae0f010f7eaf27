"""An image or a directory on the user's computer, as it is handed to the upload."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager

from nodeagent.core import json_text
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.json_text import JsonObject

GZIP_BITS = 31  # for zlib: with gzip's header


@frozen_dataclass
class LocalLayer:
    digest: str  # of its uncompressed tar archive
    size: int  # uncompressed; if that is unknown, a lower bound
    read_gzipped: Callable[[], Iterable[bytes]]  # in chunks of at most a few MiB


@frozen_dataclass
class LocalImage:
    configs: Sequence[str]  # an OCI image configuration for each platform, by `manifests.encode`
    #: Provides the layers with these digests. It is called only if the cluster lacks any.
    open_layers: Callable[[Collection[str]], AbstractContextManager[Sequence[LocalLayer]]]

    @property
    def platforms(self) -> list[JsonObject]:
        """As a service's placement lists them."""
        configs = map(json_text.parse, self.configs)
        return [{"Architecture": each["architecture"], "OS": each["os"]} for each in configs]


def gzipped(chunks: Iterable[bytes]) -> Iterator[bytes]:
    compressor = zlib.compressobj(1, wbits=GZIP_BITS)
    yield from map(compressor.compress, chunks)
    yield compressor.flush()
