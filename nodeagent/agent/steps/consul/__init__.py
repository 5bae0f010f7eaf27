"""The steps that run Consul, wait for its quorum, and keep its ACLs and registrations."""
