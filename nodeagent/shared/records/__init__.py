"""The records that nodes share in Consul's KV store, and their keys."""
