# Portainer, with agents for Linux and for Windows.
x-source: portainer/portainer-docs faqs/installing/how-can-i-deploy-the-portainer-agent-on-a-swarm-cluster-with-linux-and-windows-nodes.md
services:
  agent_linux:
    x-stand-in: {listens: [9001]}
    environment: &agents {AGENT_CLUSTER_ADDR: tasks.agent}
    volumes:
      - /var/run/docker.sock:/var/run/docker.sock
      - /var/lib/docker/volumes:/var/lib/docker/volumes
    networks: &alias {agent_network: {aliases: [agent]}}
    deploy: {mode: global, placement: {constraints: [node.platform.os == linux]}}
  agent_windows:
    x-stand-in: {listens: [9001]}
    environment: *agents
    volumes:
      - {type: npipe, source: '\\.\pipe\docker_engine', target: '\\.\pipe\docker_engine'}
      - {type: bind, source: 'C:\ProgramData\docker\volumes', target: 'C:\ProgramData\docker\volumes'}
    networks: *alias
    deploy: {mode: global, placement: {constraints: [node.platform.os == windows]}}
  portainer:
    x-stand-in: {listens: [8000, 9000, 9443], connects: ["tasks.agent:9001"], writes: [/data]}
    command: -H tcp://tasks.agent:9001 --tlsskipverify
    ports: ["9443:9443", "9000:9000", "8000:8000"]
    volumes: ["portainer_data:/data"]
    networks: [agent_network]
    deploy: {replicas: 1, placement: {constraints: [node.platform.os == linux]}}
networks: {agent_network: {driver: overlay}}
volumes: {portainer_data: {}}
