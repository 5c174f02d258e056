"""Lists `wavelet run` among the commands. ``__main__`` bypasses this stub and calls ``integrations/launcher``."""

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
    sys.stdout.flush()
    # Only callers from Python get here. A subprocess keeps the script from taking over their process.
    return subprocess.call([sys.executable, "-m", "wavelet", "run", *context.args])
