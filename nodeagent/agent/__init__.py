"""The agent under systemd: its loop, what runs before the daemons start, and its reports."""
