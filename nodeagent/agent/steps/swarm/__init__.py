"""The steps that create or join the Swarm, and keep its list of nodes up to date."""
