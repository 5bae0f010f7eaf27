# What all nodes of a cluster share. With the keys that `nodeagent secrets new secrets.json` makes,
# `nodeagent user-data --role server --secrets secrets.json cluster.example.yaml` makes the
# user-data of a server from it, `--role worker` that of a worker.
cluster: demo
servers: 3
address: metadata:private          # each droplet takes its address in the VPC
join: [10.10.0.11, 10.10.0.12, 10.10.0.13]
datacenter: nyc3
ports:
  cluster: closed                  # only the nodes reach the ports of Consul and the Swarm
agent:
  url: https://example.com/nodeagent-0.8.0-x86_64.pyz
  sha256: "0000000000000000000000000000000000000000000000000000000000000000"
