"""Checks that the Engine can start with daemon.json and its flags, and runs with what they say.

A running Engine has read the file at its start, or at a reload. So each check first asks whether
the file has changed since. If not, it is valid, whatever our tables say. A changed file is
validated by dockerd itself where possible (`dockerd --validate`, since 23.0), otherwise by the
tables in spec/daemon_json_schema.py, and by the Engine's last log lines if it does not start.
"""
