# Swarmpit, its two databases, and an agent on each node.
x-source: swarmpit/swarmpit docker-compose.yml
services:
  app:
    x-stand-in: {listens: [8080], connects: ["db:5984", "influxdb:8086"]}
    environment: {SWARMPIT_DB: "http://db:5984", SWARMPIT_INFLUXDB: "http://influxdb:8086"}
    ports: ["888:8080"]
    volumes: &socket ["/var/run/docker.sock:/var/run/docker.sock:ro"]
    healthcheck: {test: "nc localhost 8080 </dev/null", interval: 60s, timeout: 10s, retries: 3}
    networks: [net]
    deploy:
      placement: {constraints: [node.role == manager]}
      resources: {limits: {cpus: "0.50", memory: 1024M}, reservations: {cpus: "0.25", memory: 512M}}
  db:
    x-stand-in: {listens: [5984], writes: [/opt/couchdb/data]}
    volumes: ["db-data:/opt/couchdb/data"]
    networks: [net]
    deploy:
      resources: {limits: {cpus: "0.30", memory: 256M}, reservations: {cpus: "0.15", memory: 128M}}
  influxdb:
    x-stand-in: {listens: [8086, "127.0.0.1:8088"], writes: [/var/lib/influxdb]}
    volumes: ["influx-data:/var/lib/influxdb"]
    networks: [net]
    deploy:
      resources: {limits: {cpus: "0.60", memory: 512M}, reservations: {cpus: "0.30", memory: 128M}}
  agent:
    x-stand-in: {listens: [8080], connects: ["app:8080"]}
    environment: {DOCKER_API_VERSION: "1.44"}
    volumes: *socket
    networks: [net]
    deploy:
      mode: global
      labels: {swarmpit.agent: "true"}
      resources: {limits: {cpus: "0.10", memory: 64M}, reservations: {cpus: "0.05", memory: 32M}}
networks: {net: {driver: overlay}}
volumes: {db-data: {driver: local}, influx-data: {driver: local}}
