"""Access to other machines, through OpenSSH's client."""
