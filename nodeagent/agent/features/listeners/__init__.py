"""Records which services accept connections, and notices those that no longer do."""
