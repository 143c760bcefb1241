"""The manual, the README and the docstrings: their examples run, and their links resolve."""
