"""Reads lists of machines in the formats in which people have them.

`detect_format.py` chooses the module for a text. Each of those returns the same: a row of cells for
each machine (`rows_and_cells.py`). `name_login_and_address.py` then finds the name, the login and
the cluster address in a row, and `roles.py` the role, whatever the format was.
"""
