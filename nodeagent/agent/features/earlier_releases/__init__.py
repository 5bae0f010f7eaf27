"""What is there only because earlier releases have left something behind, or still run nearby.

These smaller pieces stand with the code whose state they need:

- `steps/consul/consul_config.py` keeps a configuration of 0.1.0, so that Consul is not restarted.
- `steps/secrets/create_cluster_acls.py` updates the policies that earlier releases wrote.
- `features/updates/rolling_update.py` ends a drain that a server of 0.1.0 began.
- `features/backups/shared_index.py` moves errors out of a list that workers can read.
"""
