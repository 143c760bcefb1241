"""The Django backend."""
