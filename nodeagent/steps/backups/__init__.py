"""What the agent itself knows of backups; the work is done in `operations/backups/`."""
