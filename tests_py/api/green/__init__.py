"""A cache under gevent and eventlet."""
