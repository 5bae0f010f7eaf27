"""What both a node and the owner's computer know of a backup: its name and its contents."""
