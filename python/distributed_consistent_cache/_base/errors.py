"""Reads what the native module attaches to its errors, so that no decision depends on a message."""

from __future__ import annotations


def is_about_url(error: ValueError) -> bool:
    """Return whether a server's URL is invalid."""
    return getattr(error, "_argument", None) == "url"


def is_about_zones(error: ValueError) -> bool:
    """Return whether a zone's name is invalid, or only some servers have one."""
    return getattr(error, "_argument", None) == "zone"


def needs_force(error: ValueError) -> bool:
    """Return whether a valid change of a fleet was refused because it was not forced."""
    return getattr(error, "_argument", None) == "force"


def is_about_replicas(error: ValueError) -> bool:
    """Return whether the number of replicas or a quorum is invalid."""
    return getattr(error, "_argument", None) in {"replicas", "write_quorum", "read_quorum"}
