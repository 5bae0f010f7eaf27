"""Keeps disk space free by removing the images that the Swarm pulled and no longer needs."""
