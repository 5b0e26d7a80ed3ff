"""Counts the words in the repository's Markdown, excluding generated text. Run this file for a count per page."""

import re
import subprocess
from pathlib import Path

CHECKOUT = Path(__file__).parents[2]
GENERATED = re.compile(
    r"^<!-- generated: [^\n]+? -->(?:(?!^<!-- generated: ).)*?<!-- end -->", re.DOTALL | re.MULTILINE
)


def handwritten_words(text: str) -> int:
    """Count the tokens that contain a letter or digit, skipping generated blocks, which may span a whole page."""
    return sum(any(map(str.isalnum, token)) for token in GENERATED.sub(" ", text).split())


def words_by_page() -> dict[str, int]:
    """Return the word count of every Markdown file that git does not ignore, except the changelog."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", "*.md"]
    names = subprocess.run(command, cwd=CHECKOUT, capture_output=True, text=True, check=True).stdout.split("\0")
    pages = [name for name in sorted(names) if name != "CHANGELOG.md" and (CHECKOUT / name).is_file()]
    return {name: handwritten_words((CHECKOUT / name).read_text(encoding="utf-8")) for name in pages}


if __name__ == "__main__":
    counts = words_by_page()
    for page, count in [*counts.items(), ("in all", sum(counts.values()))]:
        print(f"{count:6} {page}")
