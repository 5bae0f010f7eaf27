"""The campaign `restore`: the ordinary accidents after which the newest backup is the wrong one."""
