"""Kills, power cuts, partitions and hung daemons, in many orders."""
