"""The native pickle writer and readers, compared with the `pickle` module."""
