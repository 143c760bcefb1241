"""The Python package: its imports, types, settings, logging and test utilities."""
