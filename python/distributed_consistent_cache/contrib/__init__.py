"""Integrations with frameworks, one module or folder each. `_backends/` has what they share."""
