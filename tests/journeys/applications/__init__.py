"""What containers get from their nodes: names, services, closed ports, large packets, room."""
