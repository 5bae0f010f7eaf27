"""Service discovery: containers that publish a port are registered in Consul."""
