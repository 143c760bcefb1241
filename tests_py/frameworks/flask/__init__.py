"""The backend for cachelib, Flask-Caching and Flask-Session."""
