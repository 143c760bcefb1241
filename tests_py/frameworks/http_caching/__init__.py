"""The ASGI middleware, and the backend for requests-cache."""
