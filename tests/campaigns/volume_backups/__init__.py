"""Backups of volumes: real databases under load, kills, failing storage, and their time."""
