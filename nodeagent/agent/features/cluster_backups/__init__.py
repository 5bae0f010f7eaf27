"""Cluster backups: encrypted files with Consul's data, the Swarm's state and the cluster's keys.

- schedule.py runs in the agent, and starts the job when it has work.
- backup_job.py takes backups, replicates them and sends them off-site.
- image_backups.py copies their images to the storage, and fetches them from there.
- retention.py decides which backups are kept.
- listing.py builds the list that `nodeagent backup` prints.
- cluster_restore.py restores a whole cluster on new servers.
- replacements.py then matches the new machines with the lost nodes.

The contents of volumes are backed up separately (`volumes/`). The records in Consul are
defined in `shared/records/backup_records.py`, and docs/decisions.md#cluster-backups explains the
design.
"""
