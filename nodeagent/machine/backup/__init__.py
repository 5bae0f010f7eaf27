"""Adapters for cluster backups: the encrypted file format, and the calls to Consul and Docker."""
