"""docs/deploy.md as it is printed."""
