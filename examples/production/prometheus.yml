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
      # List every node. DNS discovery would drop a failed node, so its alert would not fire.
      - targets:
          - server1.node.consul:9100
          - server2.node.consul:9100
          - server3.node.consul:9100
