"""The verbs that look at a cluster."""
