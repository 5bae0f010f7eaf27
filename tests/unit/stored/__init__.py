"""Today's code opens what each release has stored: see tests/stored_samples.py."""
