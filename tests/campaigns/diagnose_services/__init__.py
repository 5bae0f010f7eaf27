"""`diagnose` on services: its advice is followed, and it raises no false alarm."""
