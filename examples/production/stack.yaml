# The stack for docs/recipes.md#a-production-cluster.
# With dnsrr, a service's name resolves to its healthy tasks, without a virtual IP.
name: site

services:
  proxy:
    image: caddy:2
    ports:  # in host mode, so that the proxy sees the clients' addresses
      - {mode: host, published: 80, target: 80}
      - {mode: host, published: 443, target: 443}
      - {mode: host, published: 443, target: 443, protocol: udp}
    configs: [{source: caddyfile, target: /etc/caddy/Caddyfile}]
    volumes: [certificates:/data]
    networks: [web]
    deploy:
      mode: global
      endpoint_mode: dnsrr
      # Servers only: each proxy orders its own certificate, and Let's Encrypt issues at most
      # five a week for one name.
      placement: {constraints: [node.role == manager]}
      update_config: {delay: 10s, failure_action: rollback}

  # Miniflux, a feed reader, stands in for your application.
  app:
    image: miniflux/miniflux:2.2.6
    command: [sh, -c, "PGPASSWORD=$$(cat /run/secrets/db_password) exec miniflux"]
    environment:
      DATABASE_URL: postgres://app@db/app?sslmode=disable
      RUN_MIGRATIONS: 1
      CREATE_ADMIN: 1
      ADMIN_USERNAME: admin
      ADMIN_PASSWORD_FILE: /run/secrets/admin_password
    secrets: [db_password, admin_password]
    networks: [web, database]
    healthcheck:
      test: [CMD, miniflux, -healthcheck, auto]
      interval: 5s
      start_period: 1m
    deploy:
      replicas: 2
      endpoint_mode: dnsrr
      # An old task is stopped only when its replacement is healthy, even during a drain.
      update_config: {order: start-first, failure_action: rollback}
      rollback_config: {order: start-first}
      resources: {limits: {memory: 256M}}

  db:
    image: postgres:17
    environment:
      POSTGRES_USER: app
      POSTGRES_PASSWORD_FILE: /run/secrets/db_password
    secrets: [db_password]
    volumes: [database:/var/lib/postgresql/data]
    networks: [database]
    healthcheck:
      test: [CMD, pg_isready, --host, 127.0.0.1, --username, app]
      interval: 5s
      start_period: 10m  # recovery after a crash must not be cut short
    stop_grace_period: 1m
    deploy: {endpoint_mode: dnsrr}

  # The machine's metrics, and the metrics that nodeagent writes to a file.
  node-exporter:
    image: prom/node-exporter:v1.9.0
    command:
      - --path.rootfs=/host
      - --path.procfs=/host/proc
      - --collector.textfile.directory=/host/var/lib/prometheus/node-exporter
    ports: [{mode: host, published: 9100, target: 9100}]  # not in ports.public
    volumes: ["/:/host:ro"]
    networks: [monitoring]
    deploy:
      mode: global
      endpoint_mode: dnsrr

  prometheus:
    image: prom/prometheus:v2.53.3
    ports: [{mode: host, published: 9090, target: 9090}]  # not in ports.public
    configs:
      - {source: prometheus, target: /etc/prometheus/prometheus.yml}
      - {source: alerts, target: /etc/prometheus/alerts.yml}
    volumes: [metrics:/prometheus]
    networks: [monitoring]
    deploy: {endpoint_mode: dnsrr}

  alertmanager:
    image: prom/alertmanager:v0.28.1
    configs: [{source: alertmanager, target: /etc/alertmanager/alertmanager.yml}]
    volumes: [silences:/alertmanager]
    networks: [monitoring]
    deploy: {endpoint_mode: dnsrr}

networks:
  web:
  database:
  monitoring:

volumes:  # volumes are local to each node
  certificates:
  database:
  metrics: {labels: {nodeagent.disposable: "true"}}  # neither pinned nor backed up
  silences:

secrets:
  db_password: {file: db_password}
  admin_password: {file: admin_password}

configs:
  caddyfile: {file: Caddyfile}
  prometheus: {file: prometheus.yml}
  alerts: {file: alerts.yml}
  alertmanager: {file: alertmanager.yml}
