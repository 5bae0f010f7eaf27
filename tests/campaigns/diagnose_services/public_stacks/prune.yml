# Prunes images on each node once a day, from Docker's default bridge.
x-source: BretFisher/dogvscat stack-prune.yml
services:
  image-prune:
    x-stand-in: {}
    volumes: ["/var/run/docker.sock:/var/run/docker.sock"]
    logging: {options: {max-size: 1m}}
    networks: [bridge]
    deploy: {mode: global}
networks: {bridge: {external: true, name: bridge}}
