"""The keys of memoized calls."""
