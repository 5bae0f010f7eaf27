"""Says why a service is not as its spec wants it, on any node (docs/service-failures.md)."""
