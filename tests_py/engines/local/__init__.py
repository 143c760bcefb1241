"""`local://`: servers that the cache starts on this machine."""
