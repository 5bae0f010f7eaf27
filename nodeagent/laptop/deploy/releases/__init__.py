"""The stored releases of a stack, and `rollback`."""
