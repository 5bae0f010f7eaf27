"""The same features on other Engines, firewalls, networks and ways of installation."""
