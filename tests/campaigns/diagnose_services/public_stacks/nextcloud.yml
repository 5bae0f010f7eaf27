# Nextcloud on bind mounts and a subnet of its own. Its database is given the application's variables.
x-source: geek-cookbook/geek-cookbook docs/recipes/nextcloud.md
x-variables: &variables
  MYSQL_HOST: db
  REDIS_HOST: redis
  OVERWRITEPROTOCOL: https
  MYSQL_ROOT_PASSWORD: example
  MYSQL_DATABASE: nextcloud
  MYSQL_USER: nextcloud
  MYSQL_PASSWORD: example
services:
  nextcloud:
    x-stand-in: {listens: [80], connects: ["db:3306", "redis:6379"], writes: [/var/www/html/data]}
    environment: *variables
    volumes: &files
      - /var/data/nextcloud/html:/var/www/html
      - /var/data/nextcloud/apps:/var/www/html/custom_apps
      - /var/data/nextcloud/config:/var/www/html/config
      - /var/data/nextcloud/data:/var/www/html/data
    networks: [internal, traefik-public]
    deploy:
      # Not in the original, which counts on shared storage for the files that cron uses too.
      placement: &together {constraints: [node.role == worker]}
      labels:
        traefik.enable: "true"
        traefik.docker.network: traefik-public
        traefik.http.routers.nextcloud.rule: Host(`nextcloud.example.com`)
        traefik.http.services.nextcloud.loadbalancer.server.port: "80"
  cron:
    x-stand-in: {}
    user: "33"
    volumes: *files
    networks: [internal]
    deploy: {placement: *together}
  db:
    x-stand-in: {listens: [3306], writes: [/var/lib/mysql]}
    environment: *variables
    volumes: ["/var/data/runtime/nextcloud/db:/var/lib/mysql"]
    networks: [internal]
  db-backup:
    x-stand-in: {connects: ["db:3306"], writes: [/dump]}
    environment: {MYSQL_PWD: example, MYSQL_USER: root, BACKUP_NUM_KEEP: 7, BACKUP_FREQUENCY: 1d}
    volumes: ["/var/data/nextcloud/database-dump:/dump", "/etc/localtime:/etc/localtime:ro"]
    networks: [internal]
  redis:
    x-stand-in: {listens: [6379], writes: [/data]}
    volumes: ["/var/data/runtime/nextcloud/redis:/data"]
    networks: [internal]
networks:
  traefik-public: {external: true}
  internal: {driver: overlay, ipam: {config: [{subnet: 172.16.12.0/24}]}}
