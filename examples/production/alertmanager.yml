route:
  receiver: operator
  group_by: [alertname]

receivers:
  # Or mail, Slack, a pager: https://prometheus.io/docs/alerting/latest/configuration/
  - name: operator
    webhook_configs:
      - url: https://alerts.example.com/
