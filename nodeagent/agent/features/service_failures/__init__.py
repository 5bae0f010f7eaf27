"""Notices failing services, and passes on what nodes know of them (docs/service-failures.md)."""
