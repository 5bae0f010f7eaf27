"""Rolling updates and restarts of Docker, Consul and the kernel, and their failures."""
