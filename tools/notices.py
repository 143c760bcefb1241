"""Writes THIRD-PARTY.txt: the notices of all crates that are in a wheel, as their licences ask for them.

    cargo tree: which crates  ->  cargo metadata: where they are  ->  their licence files, each text once

With `--check` it writes nothing, and says whether the file is as it should be.
"""

import json
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

ROOT = Path(__file__).parents[1]
NOTICES = ROOT / "THIRD-PARTY.txt"

HEAD = """The native module of distributed_consistent_cache is made of its own code, of Rust's standard library
(https://github.com/rust-lang/rust, MIT or Apache-2.0) and of the crates below: some of them on some systems only.
Above each text are the crates that it is of. `python tools/notices.py` writes this file.
"""


def cargo(command: str, *options: str) -> str:
    """Runs a cargo command on the extension module, and returns its output."""
    words = ["cargo", command, "--locked", "--manifest-path", "src/py/Cargo.toml", *options]
    return subprocess.run(words, cwd=ROOT, stdout=subprocess.PIPE, encoding="utf-8", check=True).stdout


def notices() -> str:
    """The text of the file."""
    shipped = ("--edges", "normal,no-proc-macro", "--target", "all", "--prefix", "none", "--format", "{p}")
    crates = {tuple(line.split()[:2]) for line in cargo("tree", *shipped).splitlines()}
    # Texts with the same words are one licence, however they are indented or wrapped.
    users: dict[tuple[str, ...], list[str]] = defaultdict(list)
    layouts: dict[tuple[str, ...], list[str]] = defaultdict(list)
    for package in json.loads(cargo("metadata", "--format-version", "1"))["packages"]:
        name, version = package["name"], package["version"]
        if (name, f"v{version}") not in crates or package["source"] is None:
            continue
        folder = Path(package["manifest_path"]).parent
        files = [*folder.rglob("LICENSE*"), *folder.rglob("license-*")]
        if not files:
            sys.exit(f"{name} {version} has no file LICENSE: look for what its licence wants, and add it here")
        for file in files:
            lines = [line.rstrip() for line in file.read_text(encoding="utf-8").strip("\n").splitlines()]
            text = "\n".join(lines)
            words = tuple(text.split())
            users[words].append(f"{name} {version} ({package['license']})")
            layouts[words].append(text)
    texts = sorted((sorted(set(of)), min(layouts[words])) for words, of in users.items())
    return f"\n{'=' * 100}\n\n".join([HEAD, *("\n".join([*of, "", text, ""]) for of, text in texts)])


def main() -> None:
    """Write the file, or check it."""
    new = notices()
    if "--check" not in sys.argv:
        NOTICES.write_text(new, encoding="utf-8")
    elif not NOTICES.exists() or NOTICES.read_text(encoding="utf-8") != new:
        sys.exit(f"{NOTICES.name} is out of date: `python tools/notices.py` writes it")


if __name__ == "__main__":
    main()
