"""The verbs for user-data and images."""
