"""The stage before the first: which files a `deploy` reads, and which stack they are for."""
