"""An ordinary week from the laptop: shells, reboots, pauses and the heartbeat."""
