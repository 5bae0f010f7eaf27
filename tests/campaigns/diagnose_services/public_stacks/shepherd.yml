# Shepherd as a nightly job: it has no replica until then, and a variable that is empty on purpose.
x-source: containrrr/shepherd examples/docker-compose.swarm-cronjob.yml
services:
  app:
    x-stand-in: {exits_after_s: 5}
    environment:
      TZ: US/Eastern
      FILTER_SERVICES: ""
      IGNORELIST_SERVICES: test
      RUN_ONCE_AND_EXIT: "true"
    volumes: &socket ["/var/run/docker.sock:/var/run/docker.sock:ro"]
    deploy:
      replicas: 0
      restart_policy: {condition: none}
      placement: &manager {constraints: [node.role == manager]}
      labels: {swarm.cronjob.enable: "true", swarm.cronjob.schedule: "0 0 0 * * *"}
  scheduler:
    x-stand-in: {}
    environment: {TZ: Europe/Berlin, LOG_LEVEL: info, LOG_JSON: "false"}
    volumes: *socket
    deploy: {placement: *manager}
