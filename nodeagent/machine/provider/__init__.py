"""The cloud provider's metadata service."""
