"""A server and a worker of the last release are upgraded, and then changed in the usual ways."""
