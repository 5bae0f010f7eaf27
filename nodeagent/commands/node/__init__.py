"""The verbs that are typed on a node."""
