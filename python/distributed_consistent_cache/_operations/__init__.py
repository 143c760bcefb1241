"""The operations on keys, tags and namespaces. Each is written once, as a coroutine over a `Driver`."""
