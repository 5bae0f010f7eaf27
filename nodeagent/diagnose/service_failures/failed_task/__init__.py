"""Explains one task that was rejected, has failed or has ended."""
