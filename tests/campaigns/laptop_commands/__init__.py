"""The commands for a whole cluster: daily work, accidents, and adoption."""
