"""Bind mounts are directories of the user: with links, disks, homes and other data in them."""
