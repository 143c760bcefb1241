"""Single-flight within a process: the queue of callers for each key, and the bounds on their waits."""
