"""Rewrites README.md in the current folder for PyPI, which cannot follow relative links. The release workflow runs it.

Links and pictures then point at the commit that is being built, in the repository that GitHub Actions names.
"""

import os
import re
import sys
from pathlib import Path

# Code matches first, so that link syntax inside code is left unchanged.
CODE_OR_LINK = re.compile(
    r"^ *```.*?^ *```|`[^`\n]*`|(?P<label>!?\[[^]]*])\((?P<target>[^)\s]+)\)", re.MULTILINE | re.DOTALL
)


def with_absolute_links(markdown: str, repository_url: str, commit: str) -> str:
    """Return the text with each relative link replaced by its URL in the repository."""

    def rewritten(link: re.Match[str]) -> str:
        target = link["target"]
        if not target or ":" in target or target.startswith("#"):
            return link[0]

        # A picture needs the file itself, not the page that shows it.
        view = "raw" if link["label"].startswith("!") else "blob"
        return f"{link['label']}({repository_url}/{view}/{commit}/{target})"

    return CODE_OR_LINK.sub(rewritten, markdown)


def main() -> None:
    """Rewrite the file in place."""
    try:
        repository_url = f"{os.environ['GITHUB_SERVER_URL']}/{os.environ['GITHUB_REPOSITORY']}"
        commit = os.environ["GITHUB_SHA"]
    except KeyError as name:
        sys.exit(f"{name} is not set, so README.md is unchanged. Set it as GitHub Actions does.")

    readme = Path("README.md")
    text = with_absolute_links(readme.read_text(encoding="utf-8"), repository_url, commit)
    readme.write_text(text, encoding="utf-8", newline="\n")


if __name__ == "__main__":
    main()
