"""Seeded histories of two stacks with databases, in which two operators run our commands."""
