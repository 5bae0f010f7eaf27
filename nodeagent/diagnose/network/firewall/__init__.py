"""Reads this machine's firewall, and finds the rules that drop what the cluster needs."""
