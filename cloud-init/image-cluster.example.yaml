# What all nodes of a cluster share whose machines come from an image of `packer/`: there is no
# `agent`, for the program is in the image. Each droplet asks its provider where it is.
cluster: demo
servers: 3
address: metadata:private          # in its VPC
datacenter: metadata:region
join: [servers.demo.example.com]   # a DNS name with the servers' private addresses
ports:
  cluster: closed                  # only the nodes reach the ports of Consul and the Swarm
