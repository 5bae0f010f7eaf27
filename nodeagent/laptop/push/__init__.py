"""`nodeagent push`: brings the edits in a cluster's directory to its nodes."""
