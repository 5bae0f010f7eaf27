"""The verbs that create a cluster."""
