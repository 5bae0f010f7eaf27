"""One cycle, and a pause."""
