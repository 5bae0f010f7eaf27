"""The checks `host.limits` and `use.limits`: whatever can run out, and who holds it."""
