"""Second writers, deleted volumes and commands that overlap, with PostgreSQL under a client."""
