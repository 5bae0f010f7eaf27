"""Docker Swarm: its services, tasks and nodes, its Raft store, and its overlay networks."""
