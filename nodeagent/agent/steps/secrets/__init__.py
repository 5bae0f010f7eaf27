"""The steps that give a node its keys, its certificate and its ACL token in Consul."""
