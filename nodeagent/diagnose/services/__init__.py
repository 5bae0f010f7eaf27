"""The checks `use.tasks` and `use.connections`: why a service fails, or does not reach another."""
