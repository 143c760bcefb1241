"""Threaded stress tests: up to 1,000 threads share one cache, also while nodes fail, join and leave."""
