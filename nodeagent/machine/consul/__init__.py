"""The local Consul agent: its HTTP API, its responses and its log."""
