"""`nodeagent bootstrap` and `add`: turn existing machines into nodes."""
