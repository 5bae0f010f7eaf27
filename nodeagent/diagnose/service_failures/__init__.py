"""The check `use.tasks`: why a service is not as its spec wants it."""
