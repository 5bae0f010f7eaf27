"""Whether a bolt database is whole: containerd, the Engine and Consul each keep some.

A power cut can leave one cut off or with pages of something else, and its daemon then ends with a
panic that names no file. The format is that of https://github.com/etcd-io/bbolt (`internal/common`,
`Page` and `Meta`): the first two pages describe the file, and are written in turns.
"""

from __future__ import annotations

import struct
from typing import NamedTuple

MAGIC = 0xED0CDAED
VERSION = 2
# Of a page: its number, its kind, counts. Of a description: magic, version, page size, flags, the
# roots of the buckets, the free pages, how many pages there are, the transaction, the checksum.
PAGE = struct.Struct("<QHHI")
META = struct.Struct("<IIIIQQQQQQ")
PAGE_SIZES = (4096, 16384, 65536)  # bolt takes the machine's
HEAD_BYTES = PAGE_SIZES[-1] + PAGE.size + META.size  # has both descriptions
EMPTY = "is empty"


class _Meta(NamedTuple):
    page_size: int
    pages: int
    transaction: int


def trouble(head: bytes, size_bytes: int) -> str:
    """Return why nobody can open a database; "" if it looks whole.

    `head` are its first HEAD_BYTES, or all of it. The pages behind them are not looked at.
    """
    if not head.strip(b"\0"):
        return EMPTY
    metas = [meta for offset in (0, *PAGE_SIZES) if (meta := _meta(head[offset:]))]
    if not metas:
        return "is no database"
    newest = max(metas, key=lambda meta: meta.transaction)
    missing_bytes = newest.pages * newest.page_size - size_bytes
    if missing_bytes > 0:
        return f"is cut off: {missing_bytes} bytes are missing"
    return ""


def _meta(page: bytes) -> _Meta | None:
    """Return the description in a page; None if there is none, or its checksum is wrong."""
    described = page[PAGE.size : PAGE.size + META.size]
    if len(described) < META.size:
        return None
    magic, version, page_size, *_, pages, transaction, checksum = META.unpack(described)
    if (magic, version) != (MAGIC, VERSION) or checksum != _fnv(described[:-8]):
        return None
    return _Meta(page_size, pages, transaction)


def _fnv(data: bytes) -> int:
    """Return the checksum FNV-1a of 64 bits (http://www.isthe.com/chongo/tech/comp/fnv/)."""
    checksum = 0xCBF29CE484222325
    for byte in data:
        checksum = ((checksum ^ byte) * 0x100000001B3) & 0xFFFFFFFFFFFFFFFF
    return checksum
