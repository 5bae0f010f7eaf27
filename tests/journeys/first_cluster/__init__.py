"""A cluster comes about from user-data, is looked at, and is restarted."""
