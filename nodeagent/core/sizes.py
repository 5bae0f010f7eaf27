"""Units of size, in bytes, and sizes for people."""

MIB = 1 << 20
GIB = 1 << 30


def format_size(size_bytes: int) -> str:
    """Return a size such as `12 KiB`, `340 MiB` or `1.5 GiB`."""
    if size_bytes >= GIB:
        return f"{size_bytes / GIB:.1f} GiB"
    if size_bytes >= MIB:
        return f"{size_bytes / MIB:.0f} MiB"
    return f"{-(-size_bytes // 1024)} KiB"
