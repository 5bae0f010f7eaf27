# ERPNext, with two services that run once. Eight services share two volumes.
x-source: frappe/frappe_docker pwd.yml, at ce06dac3
x-restarts: &restarts {restart_policy: {condition: on-failure}}
x-once: &once {restart_policy: {condition: none}}
x-bench: &bench
  volumes: ["sites:/home/frappe/frappe-bench/sites", "logs:/home/frappe/frappe-bench/logs"]
  deploy: *restarts
services:
  configurator:
    <<: *bench
    x-stand-in: {writes: [/home/frappe/frappe-bench/sites], exits_after_s: 2}
    environment:
      DB_HOST: db
      DB_PORT: "3306"
      REDIS_CACHE: redis-cache:6379
      REDIS_QUEUE: redis-queue:6379
      SOCKETIO_PORT: "9000"
    deploy: *once
  create-site:
    <<: *bench
    x-stand-in: {connects: ["db:3306", "redis-cache:6379", "redis-queue:6379"], exits_after_s: 90}
    deploy: *once
  backend:
    <<: *bench
    x-stand-in: {listens: [8000], writes: [/home/frappe/frappe-bench/logs]}
  frontend:
    <<: *bench
    x-stand-in: {listens: [8080], connects: ["backend:8000", "websocket:9000"]}
    environment:
      BACKEND: backend:8000
      SOCKETIO: websocket:9000
      FRAPPE_SITE_NAME_HEADER: frontend
      UPSTREAM_REAL_IP_ADDRESS: 127.0.0.1
    ports: ["8085:8080"]
  websocket: {<<: *bench, x-stand-in: {listens: [9000]}}
  queue-long: &worker
    <<: *bench
    x-stand-in: {connects: ["redis-queue:6379"]}
    command: bench worker --queue long,default,short
  queue-short: {<<: *worker, command: "bench worker --queue short,default"}
  scheduler: {<<: *bench, x-stand-in: {}}
  db:
    x-stand-in: {listens: [3306], writes: [/var/lib/mysql]}
    environment: {MYSQL_ROOT_PASSWORD: admin}
    volumes: ["db-data:/var/lib/mysql"]
    healthcheck: {test: "nc localhost 3306 </dev/null", interval: 30s, retries: 20}  # there, 1s
    deploy: *restarts
  redis-queue:
    x-stand-in: {listens: [6379], writes: [/data]}
    volumes: ["redis-queue-data:/data"]
    deploy: *restarts
  redis-cache:
    x-stand-in: {listens: [6379], writes: [/data]}
    volumes: ["redis-cache-data:/data"]
    deploy: *restarts
volumes: {sites: {}, logs: {}, db-data: {}, redis-queue-data: {}, redis-cache-data: {}}
