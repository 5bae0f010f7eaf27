# Traefik on each node, with a Consul of its own, a proxy for Docker's socket, and a service that
# stores the settings and exits. Two of the networks are encrypted there, and not here.
x-source: BretFisher/dogvscat stack-proxy-global.yml
services:
  traefik-init:
    x-stand-in: {connects: ["consul:8500"], exits_after_s: 1}
    # It only stores the address of `dockersocket`, with which it shares no network.
    command: [storeconfig, "--docker.endPoint=http://dockersocket:2375", "--consul.endpoint=consul:8500"]
    networks: [traefik-consul]
    deploy: {restart_policy: {condition: on-failure}}
  traefik:
    x-stand-in: {listens: [80, 443, 8080], connects: ["consul:8500", "dockersocket:2375"]}
    command: [--consul, "--consul.endpoint=consul:8500"]
    ports: ["81:80", "444:443", "8086:8080"]
    networks: [proxy, traefik-consul, traefik-docker]
    deploy:
      mode: global
      labels: {traefik.port: "8080", traefik.frontend.rule: "Host:traefik.example.com"}
  consul:
    x-stand-in: {listens: [8300, 8500], writes: [/consul/data]}
    command: agent -server -bootstrap-expect=1
    environment:
      CONSUL_LOCAL_CONFIG: '{"server":true}'
      CONSUL_BIND_INTERFACE: eth0
      CONSUL_CLIENT_INTERFACE: eth0
    volumes: ["consul:/consul/data"]
    networks: [traefik-consul]
  dockersocket:
    x-stand-in: {listens: [2375]}
    environment: {NETWORKS: 1, SERVICES: 1, TASKS: 1}
    volumes: ["/var/run/docker.sock:/var/run/docker.sock"]
    networks: [traefik-docker]
    deploy: {mode: global, placement: {constraints: [node.role == manager]}}
networks: {proxy: {external: true}, traefik-consul: {}, traefik-docker: {}}
volumes: {consul: {}}
