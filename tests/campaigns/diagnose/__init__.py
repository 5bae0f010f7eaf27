"""`diagnose` on all listed faults, on damages drawn blindly, and in a week without any."""
