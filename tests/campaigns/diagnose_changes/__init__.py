"""`diagnose` compares a node with its baseline, after harmful and harmless changes."""
