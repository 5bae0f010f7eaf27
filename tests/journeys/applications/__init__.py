"""What nodes give their containers: names, services, closed ports, large packets, disk space."""
