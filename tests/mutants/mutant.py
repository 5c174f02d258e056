"""The entries of the table."""

from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[2]
PACKAGE = Path("src/wavelet")


class Mutant(NamedTuple):
    """A change to the source that disables one guard.

    Args:
        name: says which guard that is, and selects the mutant on the command line.
        file: relative to the package.
        snippet: text that occurs exactly once in the file.
        replacement: for that text. Dropping the word ``raise`` disables a refusal and keeps the code valid.
        test: pytest's id of the test that must fail, with its parameters if it has any.
    """

    name: str
    file: str
    snippet: str
    replacement: str
    test: str

    def applied_to(self, source):
        """Return the mutated source."""
        count = source.count(self.snippet)
        if count != 1:
            raise ValueError(f"the snippet of {self.name} occurs {count} times in {self.file}")
        return source.replace(self.snippet, self.replacement)


def source_of(file):
    """Return the text of a file of the checkout's package."""
    return (ROOT / PACKAGE / file).read_text(encoding="utf-8")
