# Docker's voting application, on two networks.
x-source: dockersamples/example-voting-app docker-stack.yml
services:
  redis:
    x-stand-in: {listens: [6379]}
    networks: [frontend]
  db:
    x-stand-in: {listens: [5432], writes: [/var/lib/postgresql/data]}
    environment: {POSTGRES_USER: postgres, POSTGRES_PASSWORD: postgres}
    volumes: ["db-data:/var/lib/postgresql/data"]
    networks: [backend]
  vote:
    x-stand-in: {listens: [80]}
    ports: ["8080:80"]
    networks: [frontend]
    deploy: {replicas: 2}
  result:
    x-stand-in: {listens: [80], connects: ["db:5432"]}
    ports: ["8081:80"]
    networks: [backend]
  worker:
    x-stand-in: {connects: ["db:5432", "redis:6379"]}
    networks: [frontend, backend]
    deploy: {replicas: 2}
networks: {frontend: {}, backend: {}}
volumes: {db-data: {}}
