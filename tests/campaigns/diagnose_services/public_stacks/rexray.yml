# Installs a volume plugin once on each node.
x-source: BretFisher/dogvscat stack-rexray.yml
services:
  plugin-rexray:
    x-stand-in: {exits_after_s: 5}
    environment: {REXRAY_DO_TOKEN_FILE: /run/secrets/rexray_do_token}
    secrets: [rexray_do_token]
    volumes: ["/var/run/docker.sock:/var/run/docker.sock"]
    deploy: {mode: global, restart_policy: {condition: none}}
secrets: {rexray_do_token: {external: true}}
