"""`diagnose` on broken nodes: all listed faults, and damage that is chosen at random."""
