"""Other programs, and this program's own helper processes, threads and sockets."""
