"""Stand-ins for what lies outside a cluster: a provider, registries, package sources, a laptop."""
