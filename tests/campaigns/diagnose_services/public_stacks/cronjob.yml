# swarm-cronjob and two jobs that it starts each minute. The test starts them in its place.
x-source: crazy-max/swarm-cronjob .res/example/swarm_cronjob.yml, test/date.yml, test/global.yml
x-each-minute: &each-minute
  swarm.cronjob.enable: "true"
  swarm.cronjob.schedule: "* * * * *"
  swarm.cronjob.skip-running: "false"
services:
  app:
    x-stand-in: {}
    environment: {TZ: Europe/Paris, LOG_LEVEL: info}
    volumes: &socket ["/var/run/docker.sock:/var/run/docker.sock"]
    deploy: {placement: {constraints: [node.role == manager]}}
  date:
    x-stand-in: {exits_after_s: 0}
    command: date
    deploy: {replicas: 0, labels: *each-minute, restart_policy: {condition: none}}
  info:
    x-stand-in: {exits_after_s: 1}
    command: docker info
    volumes: *socket
    deploy: {mode: global, labels: *each-minute, restart_policy: {condition: none}}
