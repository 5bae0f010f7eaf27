"""How the agent reports its node's state: in files, in Consul and as metrics."""
