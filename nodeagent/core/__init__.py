"""What all other folders use: paths, errors, JSON, and the handling of text and secrets."""
