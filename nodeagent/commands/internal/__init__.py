"""The verbs that only the agent and systemd run."""
