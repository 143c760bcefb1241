"""The documentation site: it is built without a complaint, and read offline, on a phone, in the light and in the dark.

docs/*.md  ->  mkdocs, strict  ->  a folder of pages  ->  a browser that opens them as files
"""

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from support import outside
from support.outside import CHROMIUM
from support.paths import DOCS, ROOT

pytestmark = [outside.needs("mkdocs"), pytest.mark.slow]

PAGES = sorted(page.relative_to(DOCS).with_suffix(".html") for page in DOCS.rglob("*.md"))
PAGES += [Path("source/src/embedded/rules.html"), Path("source/src/remote/fleet/rules.html")]

# What differs from what is behind it by less than 4.5 to 1, as in the guidelines for accessible pages (WCAG 2, 1.4.3).
TOO_PALE = r"""
() => {
  const parts = (color) => { const [r, g, b, a = 1] = color.match(/[\d.]+/g).map(Number); return [r, g, b, a]; };
  const over = (top, below) => below.map((part, at) => top[at] * top[3] + part * (1 - top[3]));
  const linear = (part) => part <= 10.3 ? part / 3294.6 : ((part / 255 + 0.055) / 1.055) ** 2.4;
  const light = ([r, g, b]) => 0.05 + 0.2126 * linear(r) + 0.7152 * linear(g) + 0.0722 * linear(b);
  const known = new Map();
  const behind = (element) => {
    if (!element) return [255, 255, 255];
    if (!known.has(element)) {
      known.set(element, over(parts(getComputedStyle(element).backgroundColor), behind(element.parentElement)));
    }
    return known.get(element);
  };
  const pale = new Set();
  const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
  while (texts.nextNode()) {
    const element = texts.currentNode.parentElement, text = texts.currentNode.data.trim();
    if (!text || !element.checkVisibility({ visibilityProperty: true, opacityProperty: true })) continue;
    const back = behind(element), ink = over(parts(getComputedStyle(element).color), back);
    const [dark, bright] = [light(back), light(ink)].sort((one, other) => one - other);
    if (bright / dark < 4.5) pale.add(`${(bright / dark).toFixed(2)}: ${text.slice(0, 40)}`);
  }
  return [...pale];
}
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("site")
    build = [sys.executable, "-m", "mkdocs", "build", "--strict", "--quiet", "--site-dir", str(folder)]
    settings = os.environ | {"NO_MKDOCS_2_WARNING": "1"}
    built = subprocess.run(build, cwd=ROOT, env=settings, capture_output=True, text=True, timeout=170, check=False)
    assert (built.returncode, built.stderr) == (0, "")
    return folder


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    from playwright.sync_api import sync_playwright

    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=["--no-sandbox", "--disable-gpu"])
        yield browser
        browser.close()


@pytest.fixture(scope="module")
def tab(browser: Any) -> tuple[Any, list[str]]:
    """A tab of the smallest phone, and its errors and network requests. Shared, because a new one takes seconds."""
    complaints: list[str] = []
    page = browser.new_page(viewport={"width": 320, "height": 640}, reduced_motion="reduce")
    page.on("console", lambda message: complaints.append(f"{message.type}: {message.text}"))
    page.on("pageerror", lambda error: complaints.append(str(error)))
    page.on("request", lambda asked: asked.url.startswith(("file:", "data:", "blob:")) or complaints.append(asked.url))
    return page, complaints


@pytest.fixture
def phone(tab: tuple[Any, list[str]]) -> Iterator[Any]:
    """The tab. The test fails at its end if there was an error or a network request."""
    page, complaints = tab
    complaints.clear()
    yield page
    assert complaints == []


@outside.needs("browser")
@pytest.mark.parametrize("name", PAGES, ids=str)
def test_page_is_readable_on_a_phone_in_light_and_dark_mode(site: Path, phone: Any, name: Path) -> None:
    phone.goto((site / name).as_uri())
    phone.add_style_tag(content="* { transition: none !important }")
    assert phone.evaluate("document.documentElement.scrollWidth") == 320
    for scheme in ("default", "slate"):
        phone.evaluate("scheme => document.body.dataset.mdColorScheme = scheme", scheme)
        assert (scheme, phone.evaluate(TOO_PALE)) == (scheme, [])


@outside.needs("browser")
def test_a_search_without_a_network_finds_a_word(site: Path, phone: Any) -> None:
    phone.goto((site / "index.html").as_uri())
    phone.locator("label.md-header__button[for=__search]").click()
    phone.locator(".md-search__input").press_sequentially("tombstone")
    phone.locator(".md-search-result__link", has_text="Timestamps: put, get and remove").first.click()
    phone.wait_for_url("**/timestamps.html*")


@outside.needs("browser")
def test_the_architecture_diagrams_load_without_a_network(site: Path, phone: Any) -> None:
    phone.goto((site / "architecture.html").as_uri())
    widths = phone.evaluate("[...document.querySelectorAll('article img')].map(image => image.naturalWidth)")

    assert widths
    assert 0 not in widths


def test_the_search_covers_the_manual_and_no_repository_file(site: Path) -> None:
    entries = json.loads((site / "search/search_index.json").read_text(encoding="utf-8"))["docs"]
    indexed = {Path(entry["location"].partition("#")[0]) for entry in entries}

    assert indexed == {page for page in PAGES if not page.is_relative_to("source")}


def test_the_reference_shows_signatures_and_examples_as_code(site: Path) -> None:
    text = "".join(page.read_text(encoding="utf-8") for page in site.glob("reference/cache*.html"))
    assert ("language-pycon" in text, "<blockquote>" in text, "```" in text) == (True, False, False)


@pytest.mark.parametrize(("name", "last"), [("embedded", 18), ("remote/fleet", 22)])
def test_every_rule_number_is_a_heading(site: Path, name: str, last: int) -> None:
    text = (site / "source" / "src" / name / "rules.html").read_text(encoding="utf-8")
    numbers = re.findall(r"<h3[^>]*>Rule (\d+):", text)
    assert len(numbers) >= last
    assert numbers == [str(number) for number in range(1, len(numbers) + 1)]


@pytest.mark.parametrize("name", PAGES, ids=str)
def test_no_table_row_is_rendered_as_text(site: Path, name: Path) -> None:
    assert "<p>|" not in (site / name).read_text(encoding="utf-8")


def test_a_link_to_a_file_of_the_repository_shows_it(site: Path) -> None:
    page = (site / "requirements.html").read_text(encoding="utf-8")
    (shown,) = set(re.findall(r'href="(source/tests_py/mission/test_extras[^"#]*)"', page))
    assert "test_extras.py" in (site / shown).read_text(encoding="utf-8")
    assert not re.findall(r'href="\.\./(?:src|tests)', page)
