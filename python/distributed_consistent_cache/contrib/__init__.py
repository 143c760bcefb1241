"""Integrations with frameworks, one module each."""
