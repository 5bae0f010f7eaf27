"""`nodeagent adopt`: a Swarm that runs becomes a cluster, and can be given back."""
