"""Ways to ask running machines about their state, and to wait until it changes."""
