"""Escapes every message of the package's logger, so that no name can forge a line or control a terminal.

The native module escapes its own messages, which go to the loggers below this one.
"""

import logging

from .text import escape_text


def _escape(record: logging.LogRecord) -> bool:
    message = record.getMessage()
    # Other records keep their template, by which error trackers group them.
    if (escaped := escape_text(message)) != message:
        record.msg = escaped
        record.args = ()
    return True


logging.getLogger("distributed_consistent_cache").addFilter(_escape)
