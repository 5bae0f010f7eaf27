"""What systemd runs at a boot, before Consul and the Engine start."""
