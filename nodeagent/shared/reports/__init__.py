"""What the verbs print, the same on a node and on the owner's computer: as text and as JSON."""
