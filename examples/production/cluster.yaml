# The cluster of docs/production-example.md. docs/spec.md has all keys.
cluster: prod
servers: 3              # one can be away: updated, rebooted or lost
address: 10.10.0.0/16   # your private network; on droplets: metadata:private
balance: true           # spread the tasks again when a node is back

consul:
  image: hashicorp/consul:2.1.0

# Everything else that containers publish answers only the cluster's machines.
ports:
  public: [80, 443]

# One node at a time. The site is down while the database's node is updated.
updates:
  window: Tue,Wed 02:00-05:00   # UTC
  packages: [security, engine]

# The volumes and the cluster's own backups go there. restic.env has the credentials.
backups:
  every: 1h
  volumes:
    repository: s3:https://s3.example.com/bucket/prod

engine:
  log: {driver: local, max_size: 20m, max_file: 5}
  options:                    # keys of daemon.json
    no-new-privileges: true   # setuid programs in containers gain nothing
