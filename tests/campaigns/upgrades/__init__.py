"""Updates, upgrades, drains and adoptions under load, with their failures."""
