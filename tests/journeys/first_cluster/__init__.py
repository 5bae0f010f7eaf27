"""A cluster forms from user-data, keeps its secrets, gets new keys, and is restarted."""
