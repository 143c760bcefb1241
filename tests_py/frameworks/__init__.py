"""The framework backends, and transaction tracking."""
