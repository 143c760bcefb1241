"""Outages, restarts and full servers."""
