"""Lists `wavelet run` and `wavelet compare` among the commands. ``__main__`` bypasses these stubs."""

import subprocess
import sys

import typer

PASSES_ARGUMENTS_ON = {
    "allow_extra_args": True,
    "allow_interspersed_args": False,
    "ignore_unknown_options": True,
    "help_option_names": [],
}
"""The settings under which all arguments are left to the launcher's own parser."""


def run(context: typer.Context) -> int:
    """Run any training script with Wavelet, without any edit."""
    return _in_subprocess("run", context)


def compare(context: typer.Context) -> int:
    """Compare a script's speed, memory and gradient with and without Wavelet."""
    return _in_subprocess("compare", context)


def _in_subprocess(command: str, context: typer.Context) -> int:
    """Only callers from Python get here. A subprocess keeps the script from taking over their process."""
    sys.stdout.flush()
    return subprocess.call([sys.executable, "-m", "wavelet", command, *context.args])
