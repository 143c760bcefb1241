"""Parses HTTP dates (RFC 9110, 5.6.7). Used by `_http.py`.

`email.utils` is too lenient for a cache: it accepts other time zones and malformed dates, which must count as expired.
"""

from __future__ import annotations

import re
import time
from datetime import UTC, datetime
from typing import Final

_MONTHS: Final = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_WEEKDAY: Final = "(?:mon|tue|wed|thu|fri|sat|sun)"
_LONG_WEEKDAY: Final = "(?:mon|tues|wednes|thurs|fri|satur|sun)day"
_MONTH: Final = f"(?P<month>{'|'.join(_MONTHS)})"
_TIME: Final = r"(?P<hour>\d\d):(?P<minute>\d\d):(?P<second>[0-5]\d|60)"
_FORMATS: Final = [
    re.compile(pattern, re.ASCII | re.IGNORECASE)
    for pattern in (
        # Sun, 06 Nov 1994 08:49:37 GMT
        rf"{_WEEKDAY}, (?P<day>\d\d) {_MONTH} (?P<year>\d{{4}}) {_TIME} GMT",
        # Sunday, 06-Nov-94 08:49:37 GMT
        rf"{_LONG_WEEKDAY}, (?P<day>\d\d)-{_MONTH}-(?P<year>\d\d) {_TIME} GMT",
        # Sun Nov  6 08:49:37 1994
        rf"{_WEEKDAY} {_MONTH} (?P<day>[ \d]\d) {_TIME} (?P<year>\d{{4}})",
    )
]


def parse_date(text: str, now: float) -> float | None:
    """Return a date in seconds since 1970, or None if it is invalid. now: decides the century of a two-digit year."""
    matches = (pattern.fullmatch(text) for pattern in _FORMATS)
    match = next(filter(None, matches), None) if text else None
    if match is None:
        return None

    year = int(match["year"])
    month = _MONTHS.index(match["month"].lower()) + 1
    if len(match["year"]) == 2:
        # The latest year with these digits that is at most 50 years ahead.
        latest = time.gmtime(now).tm_year + 50
        year = latest - (latest - year) % 100

    try:
        minute = datetime(year, month, int(match["day"]), int(match["hour"]), int(match["minute"]), tzinfo=UTC)
    except ValueError:
        return None

    # A leap second is rounded down, so that nothing expires late.
    return minute.timestamp() + min(int(match["second"]), 59)
