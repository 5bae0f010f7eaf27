"""Code that the agent, `diagnose` and the commands on your computer have in common."""
