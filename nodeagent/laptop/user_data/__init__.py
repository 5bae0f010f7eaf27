"""Generates cloud-init's user-data for new machines."""
