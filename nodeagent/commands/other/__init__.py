"""The verbs that `--help` lists under "other"."""
