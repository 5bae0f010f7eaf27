"""The probes of `diagnose`, which inspect a machine with short timeouts and change nothing."""
