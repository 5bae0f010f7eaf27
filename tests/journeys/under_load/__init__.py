"""A cluster of the last release is upgraded, drained, updated and rebooted under a client."""
