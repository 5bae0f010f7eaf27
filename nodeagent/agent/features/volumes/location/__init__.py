"""The step `locations`: on which node each volume and directory is, and on which disk."""
