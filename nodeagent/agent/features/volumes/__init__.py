"""The services' volumes: where each is (location/), its backups (backup/), and its restores and
moves (transfer/).

The agent only exchanges records and starts a job. volumes.py is the step that passes reports to the
servers and grants to the nodes, and schedule.py starts the job. The job, volume_job.py, runs in a
transient unit, and does all copying.

docs/decisions.md#volumes explains the design.
"""
