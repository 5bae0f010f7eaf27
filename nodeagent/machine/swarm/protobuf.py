"""Reads and writes the Protocol Buffers wire format without a schema.

A field is identified by its number, and fields that are not read stay as bytes. So nothing is lost
of what a newer Engine has added. See https://protobuf.dev/programming-guides/encoding/.
"""

from __future__ import annotations

from collections.abc import Iterator

_VARINT, _FIXED_64, _BYTES, _FIXED_32 = 0, 1, 2, 5
_FIXED_SIZES = {_FIXED_64: 8, _FIXED_32: 4}
_MAX_VARINT_BYTES = 10

Value = int | bytes


def fields(message: bytes) -> Iterator[tuple[int, Value]]:
    """Yield each field's number and value; raises ValueError if the message is malformed."""
    return ((field, value) for field, value, _, _ in _spans(message))


def _spans(message: bytes) -> Iterator[tuple[int, Value, int, int]]:
    """Yield each field's number and value, and where its encoding starts and ends."""
    position = 0
    while position < len(message):
        start = position
        tag, position = _read_varint(message, position)
        field, wire_type = tag >> 3, tag & 7
        if wire_type == _VARINT:
            value, position = _read_varint(message, position)
            yield field, value, start, position
            continue
        if wire_type == _BYTES:
            size, position = _read_varint(message, position)
        elif wire_type in _FIXED_SIZES:
            size = _FIXED_SIZES[wire_type]
        else:
            raise ValueError(f"a field of the unknown type {wire_type}")
        if position + size > len(message):
            raise ValueError("a field that is cut off")
        yield field, message[position : position + size], start, position + size
        position += size


def bytes_field(message: bytes, *path: int) -> bytes:
    """Return the string or nested message at a path of field numbers; empty if there is none."""
    for field in path:
        value = dict(fields(message)).get(field, b"")
        if not isinstance(value, bytes):
            raise ValueError(f"a number in field {field}")
        message = value
    return message


def int_field(message: bytes, *path: int) -> int:
    """Return the integer at a path of field numbers; 0 if there is none."""
    value = dict(fields(bytes_field(message, *path[:-1]))).get(path[-1], 0)
    if not isinstance(value, int):
        raise ValueError(f"no number in field {path[-1]}")
    return value


def message(*numbered_values: tuple[int, Value]) -> bytes:
    """Encode a message from pairs of field number and value, in this order."""
    pieces = []
    for field, value in numbered_values:
        if isinstance(value, int):
            pieces += [_encode_varint(field << 3 | _VARINT), _encode_varint(value)]
        else:
            pieces += [_encode_varint(field << 3 | _BYTES), _encode_varint(len(value)), value]
    return b"".join(pieces)


def appended(outer: bytes, path: tuple[int, ...], more: bytes) -> bytes:
    """Return a message with more fields in the nested message at a path of field numbers."""
    if not path:
        return outer + more
    inner = appended(bytes_field(outer, path[0]), path[1:], more)
    return _without_field(outer, path[0]) + message((path[0], inner))


def _without_field(outer: bytes, number: int) -> bytes:
    return b"".join(outer[start:end] for field, _, start, end in _spans(outer) if field != number)


def _read_varint(data: bytes, position: int) -> tuple[int, int]:
    """Return the varint that begins at a position, and the position after it."""
    value = 0
    for count, byte in enumerate(data[position : position + _MAX_VARINT_BYTES]):
        value |= (byte & 0x7F) << (7 * count)
        if byte < 0x80:
            return value, position + count + 1
    raise ValueError("a number that is cut off")


def _encode_varint(value: int) -> bytes:
    encoded = bytearray()
    while value >= 0x80:
        encoded.append(value & 0x7F | 0x80)
        value >>= 7
    encoded.append(value)
    return bytes(encoded)
