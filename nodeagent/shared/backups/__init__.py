"""The parts of backups and restores that both the nodes and your computer use.

- backup_names.py: the names of backup files and repositories, and the repositories' passwords.
- contents.py: the contents of a cluster backup.
- storage.py: the restic repositories, and the tags of their snapshots.
- image_repository.py: the repository with the images that the cluster backups need.
- backup_volumes.py: which volumes are backed up, and which a restore needs.
- choice.py: which backups a restore uses.
- restore_source.py: the checks of a cluster backup before it is restored.
- restore_states.py: the states of a volume's restore or move, and their transitions.
- holds.py: the constraint that holds a service until its volumes are restored.
- status_message.py: the status line about backups.
"""
