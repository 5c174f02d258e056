"""An mkdocs hook that adds the README, examples and benchmark pages to the site, so links work there and in a clone."""

import posixpath
import re
from pathlib import Path
from typing import Any

from mkdocs.structure.files import File, Files

ROOT = Path(__file__).resolve().parent.parent
OUTSIDE = (
    *("README.md", "CONTRIBUTING.md", "CHANGELOG.md", "LICENSE"),
    *(f"examples/*.{kind}" for kind in ("md", "py", "toml")),
    *(f"benchmarks/**/*.{kind}" for kind in ("md", "png", "svg", "toml")),
)


def on_files(files: Files, config: Any) -> Files:
    """Add the files outside docs/."""
    for path in sorted(path for pattern in OUTSIDE for path in ROOT.glob(pattern)):
        files.append(File.generated(config, _address(path), abs_src_path=str(path)))
    return files


def on_page_markdown(markdown: str, page: Any, config: Any, files: Files) -> str:
    """Turn links between files of the repository into links within the site."""

    def moved(link: re.Match[str]) -> str:
        target = Path(page.file.abs_src_path).parent / link[0]
        if not target.is_file():
            return link[0]
        return posixpath.relpath(_address(target), posixpath.dirname(page.file.src_uri) or ".")

    return re.sub(r"(?<=\]\()[\w./-]+(?=[#)])", moved, markdown)


def on_page_content(html: str, page: Any, config: Any, files: Files) -> str:
    """Show the roles of docstrings as plain code."""
    return re.sub(r":(?:meth|class|func|attr|mod|data):<code>~?(?:[\w.]*\.)?(\w+)</code>", r"<code>\1</code>", html)


def _address(path: Path) -> str:
    return path.resolve().relative_to(ROOT).as_posix().removeprefix("docs/")
