"""The verbs that change a cluster."""
