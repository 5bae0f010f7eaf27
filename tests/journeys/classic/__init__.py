"""Classic Swarm on Engine 20.10.5. Without `NODEAGENT_LAB_SWARM` its manager is a stand-in."""
