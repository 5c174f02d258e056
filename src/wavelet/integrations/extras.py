"""Names the extra to install when an integration's framework is missing."""

from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def needing(integration: str, requirement: str) -> Iterator[None]:
    """Add the remedy to the error of an import inside the block. ``requirement`` is what pip has to install."""
    try:
        yield
    except ModuleNotFoundError as error:
        message = f'{integration} needs a package that is not installed ({error}): pip install "{requirement}"'
        raise ModuleNotFoundError(message, name=error.name) from error
