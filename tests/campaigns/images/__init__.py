"""The images and directories that a cluster keeps itself."""
