"""Reads lists of machines in the formats that people already have.

machine_list.py detects the format of a text, and calls the module for that format. Each such module
returns a row of cells for each machine. rows.py then finds the name, the login, the cluster address
and the role in a row, regardless of the format.
"""
