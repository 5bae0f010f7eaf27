"""`nodeagent push`: applies the edits in a cluster directory to the nodes."""
