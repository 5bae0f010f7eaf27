"""Keeps the images and directories that `deploy` has sent, without the user's computer.

- `images.py` is the step. It tells the jobs what the services need, and shows what they report.
- `schedule.py` starts the jobs. `records.py` has the records that all of these exchange.
- `store_job.py` copies, collects and checks a server's images; `retention.py` says which stay.
- `directories_job.py` unpacks and removes the directories of any node.

The agent loads only the first three.
"""
