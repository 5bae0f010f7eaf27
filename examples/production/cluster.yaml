# The cluster file for docs/recipes.md#a-production-cluster. All keys are listed in docs/spec.md.
cluster: prod
servers: 3              # one server can be down for an update, a reboot or a failure
address: 10.10.0.0/16   # your private network; on droplets: metadata:private
balance: true           # rebalance the tasks when a node comes back

consul:
  image: hashicorp/consul:2.1.1

# All other published ports are reachable only from the cluster's machines.
ports:
  public: [80, 443]

# Nodes are updated one at a time. The site is down while the database's node is updated.
updates:
  window: Tue,Wed 02:00-05:00   # UTC
  packages: [security, engine]

# Volume backups and cluster backups go to this repository. The credentials are in restic.env.
backups:
  every: 1h
  volumes:
    repository: s3:https://s3.example.com/bucket/prod

engine:
  log: {driver: local, max_size: 20m, max_file: 5}
  options:                    # keys of daemon.json
    no-new-privileges: true   # setuid programs in containers cannot gain privileges
