"""What backups of volumes need: restic, rsync, and the containers that write to a volume.

Only the job in its transient unit uses these, so their calls may take hours.
"""
