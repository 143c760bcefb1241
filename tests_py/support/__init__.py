"""Helpers and programs that tests of several folders use. It contains no tests."""
