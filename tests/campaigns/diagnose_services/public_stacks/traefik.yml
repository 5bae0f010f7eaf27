# Traefik on the node that has its certificates. Its label names a port on which nothing listens.
x-source: tiangolo/dockerswarm.rocks docs/traefik-host.yml
services:
  traefik:
    x-stand-in: {listens: [80, 443], writes: [/certificates]}
    command:
      - --providers.docker.swarmmode
      - --entrypoints.http.address=:80
      - --entrypoints.https.address=:443
      - --certificatesresolvers.le.acme.storage=/certificates/acme.json
    ports: ["80:80", "443:443"]
    volumes: ["/var/run/docker.sock:/var/run/docker.sock:ro", "certificates:/certificates"]
    networks: [traefik-public]
    deploy:
      placement: {constraints: [node.labels.traefik-public.certificates == true]}
      labels:
        traefik.enable: "true"
        traefik.docker.network: traefik-public
        traefik.http.routers.dashboard.rule: Host(`traefik.example.com`)
        traefik.http.routers.dashboard.service: api@internal
        traefik.http.services.dashboard.loadbalancer.server.port: "8080"
networks: {traefik-public: {external: true}}
volumes: {certificates: {}}
