"""What others have made is taken over: a Swarm made by hand, and backups of earlier releases."""
