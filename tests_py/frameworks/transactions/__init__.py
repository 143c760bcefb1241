"""Transaction-safe caching with Django and SQLAlchemy, on SQLite and PostgreSQL."""
