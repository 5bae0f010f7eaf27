"""What the agent, `diagnose` and the commands on a laptop know alike."""
