"""The part of a plan that applies the rules for data: where services run, and on which files."""
