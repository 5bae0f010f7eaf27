"""The checks `unit.*`: that the systemd units which a node needs are running, and why not."""
