"""Volume backups: restic snapshots of the services' volumes, and their restores and moves.

The agent only exchanges records and starts a job. It runs:

- volumes.py, the step that passes reports to the servers and grants to the nodes;
- restore_coordinator.py, which advances each restore on the servers;
- restore_events.py, which reads the progress of a restore from the nodes' reports;
- pinning.py, which keeps a service with its restored volumes;
- awaited.py, the step that keeps containers off volumes that await a restore;
- locations.py, the step that records which node has each volume;
- identity.py, with which that step notices a volume that was deleted and created again;
- bind_mounts.py and disks.py, with which it reports on the users' directories and their disks;
- schedule.py, which starts the job.

The job, volume_job.py, runs in a transient unit. It uses:

- local_volumes.py and group_backup.py to select volumes and take their snapshots;
- repositories.py for the repositories and their retention;
- ownership.py to check that a directory is its services' alone;
- set_aside.py to back up the data that a restore or a move replaces;
- replace_volumes.py to download snapshots and swap them in.

docs/decisions/0028-volumes.md explains the design.
"""
