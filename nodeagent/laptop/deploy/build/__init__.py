"""Builds a project's images, packs its directories, and sends both to the cluster."""
