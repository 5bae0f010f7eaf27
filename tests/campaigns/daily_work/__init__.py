"""The commands of an ordinary week, on one small cluster."""
