# The example of PostgreSQL's official image. Its data is in the image's volume, which has no name.
x-source: docker-library/docs postgres/stack.yml
services:
  db:
    x-stand-in: {listens: [5432], writes: [/var/lib/postgresql/data]}
    environment: {POSTGRES_PASSWORD: example}
    volumes: [/var/lib/postgresql/data]
  adminer:
    x-stand-in: {listens: [8080]}
    ports: ["8083:8080"]
