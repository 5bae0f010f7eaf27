"""The checks `host.net.*`, and those of name resolution."""
