# CockroachDB: a first node, and a global service that joins it and itself by name.
x-source: portainer/templates stacks/cockroachdb/docker-stack.yml
services:
  roach1:
    x-stand-in: {listens: [8080, 26257]}
    command: start --insecure
    ports: ["8080"]
  roachN:
    x-stand-in: {listens: [8080, 26257], connects: ["roach1:26257"]}
    command: start --insecure --join=roach1,roachN
    deploy: {mode: global}
