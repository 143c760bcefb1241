"""The cache inside the interpreter: the GIL, reentrancy, garbage collection and shutdown."""
