"""The result backend for Celery."""
