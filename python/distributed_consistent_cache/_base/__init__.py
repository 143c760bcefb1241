"""Small helpers that need only the native module: text, options, clocks, context variables and the caller's misses."""
