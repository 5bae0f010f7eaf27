# Prometheus, Grafana and Alertmanager behind Traefik, with three exporters on each node.
x-source: tiangolo/dockerswarm.rocks docs/swarmprom.yml
x-small: &small {limits: {memory: 128M}, reservations: {memory: 64M}}
x-manager: &manager {constraints: [node.role == manager]}
x-routed: &routed {traefik.enable: "true", traefik.docker.network: traefik-public}
services:
  dockerd-exporter:
    x-stand-in: {listens: [9323]}
    environment: {DOCKER_GWBRIDGE_IP: 172.18.0.1}
    configs: [{source: dockerd_config, target: /etc/caddy/Caddyfile}]
    networks: [net]
    deploy: {mode: global, resources: *small}
  cadvisor:
    x-stand-in: {listens: [8080]}
    command: -logtostderr -docker_only
    volumes:
      - /var/run/docker.sock:/var/run/docker.sock:ro
      - /:/rootfs:ro
      - /var/run:/var/run
      - /sys:/sys:ro
      - /var/lib/docker/:/var/lib/docker:ro
    networks: [net]
    deploy: {mode: global, resources: *small}
  node-exporter:
    x-stand-in: {listens: [9100]}
    command: [--path.sysfs=/host/sys, --path.procfs=/host/proc]
    environment: {NODE_ID: "{{.Node.ID}}"}
    volumes: ["/proc:/host/proc:ro", "/sys:/host/sys:ro", "/:/rootfs:ro", "/etc/hostname:/etc/nodename"]
    networks: [net]
    deploy: {mode: global, resources: *small}
  grafana:
    x-stand-in: {listens: [3000], writes: [/var/lib/grafana]}
    environment:
      GF_SECURITY_ADMIN_USER: admin
      GF_SECURITY_ADMIN_PASSWORD: admin
      GF_USERS_ALLOW_SIGN_UP: "false"
    volumes: ["grafana:/var/lib/grafana"]
    networks: &all [default, net, traefik-public]
    deploy:
      placement: *manager
      resources: *small
      labels: {<<: *routed, traefik.http.services.grafana.loadbalancer.server.port: "3000"}
  alertmanager:
    x-stand-in: {listens: [9093], writes: [/alertmanager]}
    command: [--storage.path=/alertmanager]
    environment:
      SLACK_URL: https://hooks.example.com/services/TOKEN
      SLACK_CHANNEL: general
      SLACK_USER: alertmanager
    volumes: ["alertmanager:/alertmanager"]
    networks: *all
    deploy:
      placement: *manager
      resources: *small
      labels: {<<: *routed, traefik.http.services.alertmanager.loadbalancer.server.port: "9093"}
  unsee:
    x-stand-in: {listens: [8080], connects: ["alertmanager:9093"]}
    environment: {ALERTMANAGER_URIS: "default:http://alertmanager:9093"}
    networks: *all
    deploy:
      labels: {<<: *routed, traefik.http.services.unsee.loadbalancer.server.port: "8080"}
  prometheus:
    x-stand-in: {listens: [9090], connects: ["tasks.cadvisor:8080"], writes: [/prometheus]}
    command: [--storage.tsdb.path=/prometheus, --storage.tsdb.retention=24h]
    configs:
      - {source: node_rules, target: /etc/prometheus/swarm_node.rules.yml}
      - {source: task_rules, target: /etc/prometheus/swarm_task.rules.yml}
    volumes: ["prometheus:/prometheus"]
    networks: *all
    deploy:
      placement: *manager
      resources: {limits: {memory: 2048M}, reservations: {memory: 128M}}
      labels: {<<: *routed, traefik.http.services.prometheus.loadbalancer.server.port: "9090"}
networks: {net: {attachable: true}, traefik-public: {external: true}}
volumes: {prometheus: {}, grafana: {}, alertmanager: {}}
configs: {dockerd_config: {file: text}, node_rules: {file: text}, task_rules: {file: text}}
