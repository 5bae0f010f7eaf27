"""The steps that only a classic Swarm has."""
