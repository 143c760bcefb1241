"""Runs `dccache` in the test's process. Starting an interpreter takes much longer than most commands do.

Tests of signals, terminals and closed streams need a real process.
"""

import contextlib
import io
import logging
import os
import subprocess
from unittest import mock

from distributed_consistent_cache.__main__ import main


def dccache(*arguments, **variables):
    """The exit code and output of a command. Its only `DCCACHE_` environment variables are the given ones."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("DCCACHE_")}
    logger = logging.getLogger("distributed_consistent_cache")
    with (
        # Some commands add a log handler.
        mock.patch.object(logger, "handlers", logger.handlers.copy()),
        # A process that writes to a pipe formats its help for 80 columns.
        mock.patch.dict(os.environ, environment | {"COLUMNS": "80"} | variables, clear=True),
        contextlib.redirect_stdout(io.StringIO()) as stdout,
        contextlib.redirect_stderr(io.StringIO()) as stderr,
    ):
        try:
            code = main(arguments)
        except SystemExit as exited:
            code = exited.code
    return subprocess.CompletedProcess(arguments, code, stdout.getvalue(), stderr.getvalue())
