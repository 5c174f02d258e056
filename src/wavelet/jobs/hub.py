"""Loading from the Hugging Face Hub or from a folder, with errors that the command line can show."""

import contextlib
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any


class ModelUnavailable(ValueError):
    """The model is neither a folder nor cached, and cannot be downloaded."""


def from_pretrained(kind: str, source: str, **options: Any) -> Any:
    """Load the Hub name or folder `source`, quietly and without running the model's own code.

    `kind` is the name of an auto class of transformers, such as ``"AutoTokenizer"``.
    """
    with quiet_transformers() as transformers:
        try:
            return getattr(transformers, kind).from_pretrained(source, trust_remote_code=False, **options)
        except (OSError, ValueError) as error:
            cause = str(error).strip().partition("\n")[0]
            if isinstance(error, OSError) and not Path(source).exists():
                cause = f"no folder has that name, and the Hugging Face Hub did not supply it. {cause}"
            raise ModelUnavailable(f"The model {source} cannot be loaded: {cause}") from error


@contextlib.contextmanager
def quiet_transformers() -> Iterator[Any]:
    """Hide the progress bars of transformers, and its report that a new head is untrained."""
    transformers = require("transformers")
    logging = transformers.logging
    verbosity, bars = logging.get_verbosity(), logging.is_progress_bar_enabled()
    logging.set_verbosity_error()
    logging.disable_progress_bar()
    try:
        yield transformers
    finally:
        logging.set_verbosity(verbosity)
        if bars:
            logging.enable_progress_bar()


def require(package: str) -> Any:
    """Import an optional package, or raise an ImportError that says how to install it."""
    try:
        return import_module(package)
    except ImportError as error:
        raise ImportError(f'This job needs {package} ({error}): pip install "wavelet-train[pretrained]"') from error
