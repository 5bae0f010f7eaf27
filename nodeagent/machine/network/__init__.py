"""The network: interfaces, DNS, HTTP, and the ports on which the agent listens."""
