"""The last two stages of `deploy`: sends the changes, and waits until the services are up."""
