"""`nodeagent restore` on a server of a running cluster.

- restore.py resolves the request, prints the plan and records it.
- volume_plan.py chooses the volumes, their snapshots and their nodes.
- together.py refuses a plan that would leave a service with volumes on two nodes.
- originals.py checks whether a volume that is restored under another name has newer data.
- locking.py keeps other commands away from those volumes and nodes.
- recording.py writes the plan to Consul in one transaction.
- placement.py constrains services whose volumes go to another node.
- swarm_objects.py recreates services, secrets, configs and networks.
- images.py fetches the images that those services need.
- download.py sends the chosen snapshots to the user instead.
- waiting.py follows the restore until the services are up.

A whole cluster is restored by `features/cluster_backups/cluster_restore.py` instead.
"""
