"""Backups of the cluster, and restores of clusters and databases after accidents."""
