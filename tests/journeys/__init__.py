"""The gate on real machines: a few clusters, each of which lives through many things in order."""
