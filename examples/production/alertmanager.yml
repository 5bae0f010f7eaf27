route:
  receiver: operator
  group_by: [alertname]

receivers:
  # For email, Slack or a pager, see https://prometheus.io/docs/alerting/latest/configuration/
  - name: operator
    webhook_configs:
      - url: https://alerts.example.com/
