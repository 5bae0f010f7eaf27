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
      # The volume uploads-1e7611 replaces ./uploads, and starts empty. If the
      # data is on a node, write its full path there instead.
      # The files in ./uploads are NOT copied.
      # If the service needs them to start, add them to its image instead.
      # Otherwise copy them after you have deployed, unless they belong to a
      # database:
      #   tar -C uploads -cf - . |
      #     nodeagent exec CLUSTER shop_web -- tar -C /data -xf -
      - "uploads-1e7611:/data"
      # ./conf.d becomes a read-only directory with a config for each of its
      # files. If you add a file, add it here too.
      - {"type": "tmpfs", "target": "/etc/conf.d", "read_only": true}
      - "./conf.d/a:/etc/conf.d/a:ro"
      - "./conf.d/b/c:/etc/conf.d/b/c:ro"
      # ./site.conf is now read-only, so that it is deployed as a config. The
      # service cannot change it.
      - "./site.conf:/etc/site.conf:ro"
      # ~/.netrc is now read-only, so that it is deployed as a config. The
      # service cannot change it.
      - "~/.netrc:/root/.netrc:ro"
    # 127.0.0.1:9000:9000 is removed, because a Swarm would publish it on all
    # addresses. Services on its networks still reach web:9000, but programs
    # on the node do not. To reach it from your computer:
    #   nodeagent tunnel CLUSTER shop_web 9000 --local 9000
    # This list replaces the service's ports, so edit them here from now on.
    ports: !override
      - "443:443/udp"
      - {"target": 22, "published": "2222", "protocol": "tcp", "mode": "host"}
  db:
    volumes:
      # The volume uploads-1e7611 replaces ./uploads, and starts empty. If the
      # data is on a node, write its full path there instead.
      - "uploads-1e7611:/uploads:ro"
      # The volume postgres-822665 replaces ./postgres, and starts empty. If the
      # data is on a node, write its full path there instead.
      # The files in ./postgres are NOT copied.
      # They seem to include a database, whose files must not be copied while it
      # runs. Dump it, deploy, and load the dump with `nodeagent exec`: see
      # "Import an existing database" in the manual's page about deploy.
      - "postgres-822665:/var/lib/postgresql/data"
    # 127.0.0.1:5432:5432 is removed, because a Swarm would publish it on all
    # addresses. Services on its networks still reach db:5432, but programs on
    # the node do not. To reach it from your computer:
    #   nodeagent tunnel CLUSTER shop_db 5432 --local 5432
    ports: !reset []

volumes:
  # For ./uploads
  uploads-1e7611: {}
  # For ./postgres
  postgres-822665: {}
