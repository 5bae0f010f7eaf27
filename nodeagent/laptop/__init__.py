"""The commands that run on the user's computer and manage a whole cluster over SSH."""
