"""What the framework backends of `contrib` share.

shared.py, locations.py            the cache that the backends of one location share
startup_checks.py                  checks a location and its options without connecting
stalls.py, waiting.py, retries.py  waiting out a silent server, and repeating a failed call
stored_values.py, near_reads.py    the calls of backends that store plain values; full_server.py detects a full server
requests.py, web_request.py        the current web request; flask_sessions.py has Flask's sessions
redis_settings.py                  settings that were written for redis-py
tracked.py, ending.py              a cache that follows transactions, and the work at their end
tracked_locations.py               extends tracking to the other backends on the same entries
"""
