# OpenFaaS, with one of its six sample functions, whose variable for a proxy is empty without one.
x-source: openfaas/faas docker-compose.yml, at 00047109
x-linux: &linux {constraints: [node.platform.os == linux]}
x-manager: &manager {constraints: [node.role == manager, node.platform.os == linux]}
x-restarts: &restarts {condition: on-failure, delay: 5s, max_attempts: 20, window: 380s}
x-medium: &medium {limits: {memory: 100M}, reservations: {memory: 50M}}
x-small: &small {limits: {memory: 50M}, reservations: {memory: 20M}}
services:
  gateway:
    x-stand-in: {listens: [8080], connects: ["nats:4222"]}
    environment:
      functions_provider_url: http://faas-swarm:8080/
      read_timeout: 20s
      dnsrr: "true"
      faas_nats_address: nats
      faas_nats_port: 4222
    ports: ["8084:8080"]
    networks: [functions]
    deploy: {placement: *linux, resources: *medium, restart_policy: *restarts}
  faas-swarm:
    x-stand-in: {listens: [8080]}
    environment: {read_timeout: 20s, DOCKER_API_VERSION: "1.30"}
    volumes: ["/var/run/docker.sock:/var/run/docker.sock"]
    networks: [functions]
    deploy: {placement: *manager, resources: *medium, restart_policy: *restarts}
  nats:
    x-stand-in: {listens: [4222]}
    command: --store memory --cluster_id faas-cluster
    networks: [functions]
    deploy: {placement: *linux, resources: {limits: {memory: 125M}, reservations: {memory: 50M}}}
  queue-worker:
    x-stand-in: {connects: ["nats:4222"]}
    environment: {max_inflight: "1", ack_timeout: 30s}
    networks: [functions]
    deploy: {placement: *linux, resources: *small, restart_policy: *restarts}
  prometheus:
    x-stand-in: {listens: [9090], connects: ["gateway:8080"]}
    environment: {no_proxy: gateway}
    ports: ["9091:9090"]
    configs:
      - {source: prometheus, target: /etc/prometheus/prometheus.yml}
      - {source: rules, target: /etc/prometheus/alert.rules.yml}
    networks: [functions]
    deploy: {placement: *manager, resources: {limits: {memory: 500M}, reservations: {memory: 200M}}}
  alertmanager:
    x-stand-in: {listens: [9093]}
    environment: {no_proxy: gateway}
    configs: [{source: alertmanager, target: /alertmanager.yml}]
    networks: [functions]
    deploy: {placement: *manager, resources: *small}
  echoit:
    x-stand-in: {listens: [8080]}
    labels: {function: "true"}
    environment: {fprocess: cat, no_proxy: gateway, https_proxy: ""}
    networks: [functions]
    deploy: {placement: *linux}
networks: {functions: {driver: overlay, attachable: true}}
configs: {prometheus: {file: text}, rules: {file: text}, alertmanager: {file: text}}
