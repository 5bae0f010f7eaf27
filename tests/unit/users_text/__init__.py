"""Any name, path or value is refused or arrives unchanged, also in a command that we print."""
