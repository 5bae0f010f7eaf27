global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

alerting:
  alertmanagers:
    - static_configs: [{targets: ["alertmanager:9093"]}]

scrape_configs:
  - job_name: node
    static_configs:
      # A line for each node. Discovery by DNS would drop a failed node, and its alert with it.
      - targets:
          - server1.node.consul:9100
          - server2.node.consul:9100
          - server3.node.consul:9100
