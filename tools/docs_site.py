"""An mkdocs hook that makes links to repository files outside docs/ work on the site.

A link to a source file or a Markdown file leads to a generated page under source/. A link to a folder becomes text.
"""

import os
import re
from collections.abc import Iterator
from pathlib import Path
from posixpath import dirname, relpath

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

ROOT = Path(__file__).parents[1]
DOCS = ROOT / "docs"

# Code matches first, so that link syntax inside code is left unchanged.
CODE_OR_LINK = re.compile(r"^ *```.*?^ *```|`[^`\n]*`|\[([^]]*)]\(([^)\s]+)\)", re.MULTILINE | re.DOTALL)

SHOWN = """# {name}

````` {{.{language} .source}}
{text}
`````
"""


def address(file: Path) -> str:
    """The page of the site that shows a file of the repository."""
    if file.is_relative_to(DOCS):
        return file.relative_to(DOCS).as_posix()
    shown = f"source/{file.relative_to(ROOT).as_posix()}"
    return shown if file.suffix == ".md" else f"{shown}.md"


def leads_to(target: str, page: Path) -> Path:
    """The file that a link on a page points to."""
    return Path(os.path.normpath(page.parent / target.partition("#")[0]))


def linked(page: Path) -> Iterator[Path]:
    """The files outside docs/ that a page links to."""
    for link in CODE_OR_LINK.finditer(page.read_text(encoding="utf-8")):
        if link[2] and "://" not in link[2]:
            file = leads_to(link[2], page)
            if file.is_file() and not file.is_relative_to(DOCS):
                yield file


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add a page for each file outside docs/ that a page links to."""
    pages = [Path(file.abs_src_path) for file in files.documentation_pages() if file.abs_src_path]
    seen = set(pages)
    for page in pages:  # the loop appends to the list
        for file in linked(page) if page.suffix == ".md" else ():
            if file in seen:
                continue
            seen.add(file)
            pages.append(file)
            text = file.read_text(encoding="utf-8")
            if file.suffix != ".md":
                language = {".py": "python", ".rs": "rust"}.get(file.suffix, "text")
                text = SHOWN.format(name=file.relative_to(ROOT).as_posix(), language=language, text=text)
            files.append(File.generated(config, address(file), content=text))
    return files


def on_page_markdown(markdown: str, page: Page, config: MkDocsConfig, files: Files) -> str:
    """Point links at site pages. Links to folders and Rust items become plain text."""
    here = page.file.src_uri
    if here.startswith("source/"):
        # The search covers only the manual.
        page.meta["search"] = {"exclude": True}
    file = ROOT / here.removeprefix("source/") if here.startswith("source/") else DOCS / here

    def rewritten(link: re.Match[str]) -> str:
        text, target = link[1], link[2]
        if not target or "://" in target or target.startswith("#"):
            return link[0]
        there = leads_to(target, file)
        if there.is_dir() or "::" in target:
            return text
        _, sign, anchor = target.partition("#")
        return f"[{text}]({relpath(address(there), dirname(here) or '.')}{sign}{anchor})"

    if file.suffix != ".md":
        return markdown
    return CODE_OR_LINK.sub(rewritten, markdown)
