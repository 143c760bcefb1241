"""A pytest plugin: prints each failure as it occurs, and ends with the tests that were left out and why."""

import collections
import os
from pathlib import Path

import pytest

from support.outside import LEFT_OUT


class Reporter:
    """Runs in the main process, which also receives the reports of pytest-xdist's workers."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """A run that is cut off never reaches its summary, so a failure is printed at once."""
        if not report.failed:
            return

        terminal = self._config.get_terminal_writer()
        terminal.line()
        terminal.line(f"FAILED {report.nodeid} ({report.when})", red=True)
        terminal.line(report.longreprtext)
        terminal.flush()

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        """List what is not installed. For `make`, also append that to $LEFT_OUT."""
        counts: collections.Counter[str] = collections.Counter()
        for report in terminalreporter.stats.get("skipped", []):
            _, _, reason = report.longrepr
            if LEFT_OUT in reason:
                counts[reason.partition(LEFT_OUT)[2].strip()] += 1

        for reason, count in sorted(counts.items()):
            line = f"== {LEFT_OUT} {count} test{'s' if count > 1 else ''}: {reason}"
            terminalreporter.line(line)
            if path := os.environ.get("LEFT_OUT"):
                with Path(path).open("a", encoding="utf-8") as file:
                    print(line, file=file)
