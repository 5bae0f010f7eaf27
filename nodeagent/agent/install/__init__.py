"""Puts the program, its units and a spec on a machine."""
