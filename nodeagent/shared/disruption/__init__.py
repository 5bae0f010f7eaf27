"""The one answer to whether a node may be drained, restarted, rebooted or removed now."""
