"""Detects damage in bolt databases, which containerd, the Engine and Consul all use.

A power cut can leave a database truncated or with pages of other data, and its daemon then exits
with a panic that names no file. The format is that of https://github.com/etcd-io/bbolt
(`internal/common`, `Page` and `Meta`): the first two pages are meta pages, which describe the file
and are written alternately.
"""

from __future__ import annotations

import struct
from typing import NamedTuple

MAGIC = 0xED0CDAED
VERSION = 2
# A page header has the page's number, its type, and counts. The meta data has: magic, version, page
# size, flags, the root bucket, the free list, the number of pages, the transaction, the checksum.
PAGE = struct.Struct("<QHHI")
META = struct.Struct("<IIIIQQQQQQ")
PAGE_SIZES = (4096, 16384, 65536)  # bolt uses the machine's page size
HEAD_BYTES = PAGE_SIZES[-1] + PAGE.size + META.size  # enough for both meta pages
EMPTY = "is empty"


class _Meta(NamedTuple):
    page_size: int
    pages: int
    transaction: int


def describe_damage(head: bytes, size_bytes: int) -> str:
    """Return why a database cannot be opened; "" if it looks intact.

    `head` is its first HEAD_BYTES, or all of it if it is shorter. Later pages are not checked.
    """
    if not head.strip(b"\0"):
        return EMPTY
    metas = [meta for offset in (0, *PAGE_SIZES) if (meta := _parse_meta(head[offset:]))]
    if not metas:
        return "is no database"
    newest = max(metas, key=lambda meta: meta.transaction)
    missing_bytes = newest.pages * newest.page_size - size_bytes
    if missing_bytes > 0:
        return f"is cut off: {missing_bytes} bytes are missing"
    return ""


def _parse_meta(page: bytes) -> _Meta | None:
    """Return the meta data in a page; None if there is none, or its checksum is wrong."""
    packed = page[PAGE.size : PAGE.size + META.size]
    if len(packed) < META.size:
        return None
    magic, version, page_size, *_, pages, transaction, checksum = META.unpack(packed)
    if (magic, version) != (MAGIC, VERSION) or checksum != _fnv1a(packed[:-8]):
        return None
    return _Meta(page_size, pages, transaction)


def _fnv1a(data: bytes) -> int:
    """Return the 64-bit FNV-1a checksum (http://www.isthe.com/chongo/tech/comp/fnv/)."""
    checksum = 0xCBF29CE484222325
    for byte in data:
        checksum = ((checksum ^ byte) * 0x100000001B3) & 0xFFFFFFFFFFFFFFFF
    return checksum
