# This node's service containers, as they run: nodeagent compose.
# They run in DOCKER_HOST=unix:///run/nodeagent-engine/docker.sock. This file holds no secret:
# a variable without a value is taken from the environment of docker compose.
services:
  consul:
    container_name: consul
    image: hashicorp/consul:1.21
    entrypoint:
    - consul
    command:
    - agent
    - -config-dir=/consul/config
    network_mode: host
    volumes:
    - /var/lib/nodeagent/consul/config:/consul/config:ro
    - /var/lib/nodeagent/consul/data:/consul/data
    restart: always
    read_only: true
    cap_drop:
    - ALL
    cap_add:
    - NET_BIND_SERVICE
    security_opt:
    - no-new-privileges
  swarm-join:
    container_name: swarm-join
    image: swarm:1.2.9
    entrypoint:
    - /swarm
    command:
    - join
    - --advertise=10.10.0.21:2376
    - consul://127.0.0.1:8500
    environment:
    - CONSUL_HTTP_TOKEN
    network_mode: host
    dns:
    - 169.254.53.53
    restart: always
    read_only: true
    cap_drop:
    - ALL
    security_opt:
    - no-new-privileges
