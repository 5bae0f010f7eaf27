"""The terminal, the standard streams, and the files that are named on the command line."""
