# Prometheus with its files bound from the machine on which it is deployed, and published exporters.
x-source: vegasbrianc/prometheus docker-stack.yml, at 02484c4e
x-here: &here {placement: {constraints: ["node.hostname == ${SERVER}"]}}
services:
  prometheus:
    x-stand-in: {listens: [9090], connects: ["cadvisor:8080"], writes: [/prometheus]}
    command: [--config.file=/etc/prometheus/prometheus.yml, --storage.tsdb.path=/prometheus]
    ports: ["9090:9090"]
    volumes: ["./prometheus/:/etc/prometheus/", "prometheus_data:/prometheus"]
    networks: [monitor-net]
    deploy: *here
  alertmanager:
    x-stand-in: {listens: [9093]}
    command: [--config.file=/etc/alertmanager/config.yml]
    ports: ["9093:9093"]
    volumes: ["./alertmanager/:/etc/alertmanager/"]
    networks: [monitor-net]
    deploy: *here
  node-exporter:
    x-stand-in: {listens: [9100]}
    command: [--path.procfs=/host/proc, --path.sysfs=/host/sys]
    ports: ["9100:9100"]
    volumes: ["/proc:/host/proc:ro", "/sys:/host/sys:ro", "/:/rootfs:ro"]
    networks: [monitor-net]
    deploy: {mode: global}
  cadvisor:
    x-stand-in: {listens: [8080]}
    ports: ["8082:8080"]
    volumes: ["/:/rootfs:ro", "/var/run:/var/run:rw", "/sys:/sys:ro", "/var/lib/docker/:/var/lib/docker:ro"]
    networks: [monitor-net]
    deploy: {mode: global}
  grafana:
    x-stand-in: {listens: [3000], writes: [/var/lib/grafana]}
    environment: {GF_SECURITY_ADMIN_PASSWORD: example}
    ports: ["3000:3000"]
    volumes: ["grafana_data:/var/lib/grafana"]
    networks: [monitor-net]
networks: {monitor-net: {}}
volumes: {prometheus_data: {}, grafana_data: {}}
