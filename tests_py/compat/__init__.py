"""The compatibility gate: released APIs still exist, and data written by released builds still opens."""
