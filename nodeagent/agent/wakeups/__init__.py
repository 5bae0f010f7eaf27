"""What wakes the agent between its regular rounds, how soon, and for which steps."""
