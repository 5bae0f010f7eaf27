"""Kills, power cuts, partitions and lost servers, in many orders."""
