"""DNS, service discovery, published ports, the MTU and encryption."""
