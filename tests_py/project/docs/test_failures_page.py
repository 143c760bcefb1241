"""The steps in docs/failures.md give the results and the log lines that the page shows."""

import doctest
import logging
import re

import pytest

from support import outside
from support.connecting import TIMEOUT_SECONDS
from support.helpers import wait_until
from support.manual import page


def is_logged(shown, caplog):
    pattern = re.escape(shown).replace(re.escape("..."), ".*")
    return any(re.fullmatch(pattern, f"{record.levelname} {record.getMessage()}") for record in caplog.records)


@pytest.mark.fault
@outside.needs("server")
def test_the_steps_of_the_outage_give_what_the_page_shows(tmp_path, caplog, monkeypatch):
    # The test has a cache of its own, a timeout that a busy machine does not reach, and pytest's log handler.
    text = page("failures").replace("local://shop?", f"local://{tmp_path.name}?timeout={TIMEOUT_SECONDS}&")
    monkeypatch.setattr(logging, "basicConfig", lambda **_: None)
    blocks = re.findall(r"^```(\w+)\n(.*?)^```", text, re.MULTILINE | re.DOTALL)
    assert {language for language, _ in blocks} == {"pycon", "text"}

    names = {"__name__": "__main__"}
    try:
        for language, block in blocks:
            if language == "text":
                wait_until(lambda block=block: all(is_logged(line, caplog) for line in block.splitlines()))
                continue

            step = doctest.DocTestParser().get_doctest(block, names, "failures.md", None, 0)
            report = []
            runner = doctest.DocTestRunner(optionflags=doctest.ELLIPSIS)
            failed, _ = runner.run(step, out=report.append, clear_globs=False)
            names = step.globs
            assert not failed, "".join(report)
    finally:
        if "cache" in names:
            names["cache"].close()
