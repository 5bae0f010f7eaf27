"""What a worker, a container or a stranger can do, and where secrets are stored."""
