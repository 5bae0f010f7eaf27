"""A server and a worker of an earlier release are upgraded, and then changed in the usual ways."""
