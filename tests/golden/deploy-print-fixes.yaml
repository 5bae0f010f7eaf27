# Changes that a Swarm needs. Read them, save them as swarm.yaml, and pass
# that file last. Do not name it compose.override.yaml, which Compose
# would load too.
#   nodeagent deploy CLUSTER compose.yaml swarm.yaml

services:
  web:
    # Removed: cpu_shares cannot be deployed: a Swarm can only limit or
    # reserve a number of CPUs.
    cpu_shares: !reset null
    volumes:
      # ./site.conf is now read-only, so that it is deployed with each release.
      # The service cannot change it; for data, mount a named volume instead.
      - "./site.conf:/etc/site.conf:ro"
      # ~/.netrc is now read-only, so that it is deployed with each release. The
      # service cannot change it; for data, mount a named volume instead.
      - "~/.netrc:/root/.netrc:ro"
      # ./conf.d is now read-only, so that it is deployed with each release. The
      # service cannot change it; for data, mount a named volume instead.
      - "./conf.d:/etc/conf.d:ro"
    # 127.0.0.1:9000:9000 is removed, because a Swarm would publish it on all
    # addresses. Services on its networks still reach web:9000, but programs
    # on the node do not. To reach it from your computer:
    #   nodeagent tunnel CLUSTER shop_web 9000 --local 9000
    # This list replaces the service's ports, so edit them here from now on.
    ports: !override
      - "443:443/udp"
      - {"target": 22, "published": "2222", "protocol": "tcp", "mode": "host"}
  db:
    # 127.0.0.1:5432:5432 is removed, because a Swarm would publish it on all
    # addresses. Services on its networks still reach db:5432, but programs on
    # the node do not. To reach it from your computer:
    #   nodeagent tunnel CLUSTER shop_db 5432 --local 5432
    ports: !reset []

# `deploy` replaces these directories with volumes, or asks if they have files:
#   ./uploads: shop_uploads-1e7611
#   ./postgres: shop_postgres-822665
