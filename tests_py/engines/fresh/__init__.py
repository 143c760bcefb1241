"""Fresh requests: a read sees every write that returned before its request began."""
