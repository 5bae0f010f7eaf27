"""How `diagnose` inspects a machine: with short timeouts, and without leaving a change."""
