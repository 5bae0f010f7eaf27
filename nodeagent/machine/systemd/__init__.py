"""The service manager: systemctl, journalctl and systemd-run."""
