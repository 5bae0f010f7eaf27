"""The commands that look at running applications: `ps`, `logs` with a name, and `tunnel`."""
