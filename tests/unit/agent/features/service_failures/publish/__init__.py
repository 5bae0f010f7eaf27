"""How the servers publish failing services."""
