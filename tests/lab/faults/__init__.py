"""What is broken on purpose, to see what `nodeagent diagnose` finds."""
