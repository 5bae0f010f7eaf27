"""Reads lists of machines in the formats in which people have them.

machine_list.py chooses the module for a text. Each of those returns the same: a row of cells for
each machine. rows.py then finds the name, the login, the cluster address and the role in a row,
whatever the format was.
"""
