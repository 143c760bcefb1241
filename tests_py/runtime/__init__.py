"""The cache inside an interpreter, and on unusual hosts."""
