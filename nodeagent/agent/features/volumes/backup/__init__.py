"""Takes restic snapshots of volumes, and maintains their repositories."""
