"""Makes nodes of machines: by `install`, over SSH, from user-data, or from an image."""
