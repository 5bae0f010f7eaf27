"""What workers, containers and strangers get from a cluster, and the rotation of its keys."""
