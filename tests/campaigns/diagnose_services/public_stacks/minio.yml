# Four servers of MinIO, each held to a node by a label, with secrets and health checks.
x-source: minio/minio docs/orchestration/docker-swarm/docker-compose-secrets.yaml
x-server: &server
  x-stand-in: {listens: [9000], writes: [/export]}
  command: server http://minio{1...4}/export
  secrets: [secret_key, access_key]
  healthcheck: {test: "nc localhost 9000 </dev/null", interval: 30s, timeout: 20s, retries: 3}
  networks: [minio_distributed]
x-restarts: &restarts {delay: 10s, max_attempts: 10, window: 60s}
services:
  minio1:
    <<: *server
    hostname: minio1
    ports: ["9001:9000"]
    volumes: ["minio1-data:/export"]
    deploy: {restart_policy: *restarts, placement: {constraints: [node.labels.minio1==true]}}
  minio2:
    <<: *server
    hostname: minio2
    ports: ["9002:9000"]
    volumes: ["minio2-data:/export"]
    deploy: {restart_policy: *restarts, placement: {constraints: [node.labels.minio2==true]}}
  minio3:
    <<: *server
    hostname: minio3
    ports: ["9003:9000"]
    volumes: ["minio3-data:/export"]
    deploy: {restart_policy: *restarts, placement: {constraints: [node.labels.minio3==true]}}
  minio4:
    <<: *server
    hostname: minio4
    ports: ["9004:9000"]
    volumes: ["minio4-data:/export"]
    deploy: {restart_policy: *restarts, placement: {constraints: [node.labels.minio4==true]}}
networks: {minio_distributed: {driver: overlay}}
volumes: {minio1-data: {}, minio2-data: {}, minio3-data: {}, minio4-data: {}}
secrets: {secret_key: {external: true}, access_key: {external: true}}
