"""What Compose keeps, shares or isolates, `deploy` does too, or it refuses."""
