"""Whether a node may be disrupted now."""
