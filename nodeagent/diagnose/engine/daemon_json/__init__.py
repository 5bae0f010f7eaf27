"""The checks `eng.cfg.*`: that the Engine can start with daemon.json, and runs with what it says.

Each check needs the one before it: the syntax, the keys and their types, the values, the options
that exclude a Swarm, and then what differs from the running Engine.

A running Engine has read the file at its start, or at a reload. So each check first asks whether
the file has changed since. If not, it is valid, whatever our tables say. A changed file is
validated by dockerd itself where possible (`dockerd --validate`, since 23.0), otherwise by the
tables in spec/engine_options.py, and by the Engine's last log lines if it does not start.
"""
