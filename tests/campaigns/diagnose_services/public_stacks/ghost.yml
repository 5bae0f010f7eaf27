# Ghost, MySQL and its hourly dump. The volumes are local ones here; there, a plugin provides them.
x-source: BretFisher/dogvscat stack-ghost.yml
x-logging: &logging {options: {max-size: 1m}}
services:
  ghost:
    x-stand-in: {listens: [2368], connects: ["db:3306"]}
    environment:
      database__client: mysql
      database__connection__host: db
      database__connection__user: root
      database__connection__password: example
      database__connection__database: ghost
      url: http://ghost.example.com
    logging: *logging
    networks: [proxy, ghost]
    deploy:
      labels:
        traefik.http.routers.ghost.rule: Host(`ghost.example.com`)
        traefik.http.services.ghost.loadbalancer.server.port: "2368"
  db:
    x-stand-in: {listens: [3306], writes: [/var/lib/mysql]}
    environment: &password {MYSQL_ROOT_PASSWORD_FILE: /run/secrets/db-password}
    secrets: [db-password]
    volumes: ["db:/var/lib/mysql"]
    logging: *logging
    networks: [ghost]
  db-backup:
    x-stand-in: {connects: ["db:3306"], writes: [/backup]}
    environment: *password
    secrets: [db-password]
    volumes: ["db-backup:/backup"]
    logging: *logging
    networks: [ghost]
    deploy: {restart_policy: {delay: 600s}}
networks: {ghost: {}, proxy: {external: true}}
volumes: {db: {}, db-backup: {}}
secrets: {db-password: {file: text, name: db-password}}
