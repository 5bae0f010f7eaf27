"""Other machines, through OpenSSH's client."""
