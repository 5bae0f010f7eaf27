"""Clusters of earlier releases of nodeagent are upgraded and downgraded."""
