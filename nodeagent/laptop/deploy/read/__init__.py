"""The first stage of `deploy`: reads Compose files and variables into one `Project`."""
