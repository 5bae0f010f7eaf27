# WordPress and MySQL, on a port that Docker chooses.
x-source: portainer/templates stacks/wordpress/docker-stack.yml
services:
  db:
    x-stand-in: {listens: [3306], writes: [/var/lib/mysql]}
    environment:
      MYSQL_ROOT_PASSWORD: example
      MYSQL_DATABASE: wordpress
      MYSQL_USER: wordpress
      MYSQL_PASSWORD: wordpress
    volumes: ["db_data:/var/lib/mysql"]
  wordpress:
    x-stand-in: {listens: [80], connects: ["db:3306"]}
    environment:
      WORDPRESS_DB_HOST: db:3306
      WORDPRESS_DB_USER: wordpress
      WORDPRESS_DB_PASSWORD: wordpress
    ports: ["80"]
volumes: {db_data: {}}
