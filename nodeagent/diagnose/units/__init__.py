"""The checks `unit.*` of systemd's units, and `ci.*` of cloud-init."""
