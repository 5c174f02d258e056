"""The command `wavelet`, also `python -m wavelet`."""

import atexit
import os
import sys
from contextlib import ExitStack


def main() -> None:
    """Run the command line and exit with its code."""
    if sys.argv[1:2] == ["run"]:
        from wavelet.integrations.launcher.command import launch

        launch(sys.argv[2:])
        return
    if sys.argv[1:2] == ["compare"]:
        from wavelet.tools.compare.command import compare

        sys.exit(compare(sys.argv[2:]))
    last_actions = ExitStack()
    atexit.register(last_actions.close)  # Python calls the functions that are registered later before this one.
    try:
        import rich  # noqa: F401
        import typer  # noqa: F401
    except ModuleNotFoundError as error:
        print(f'wavelet: the command line needs {error.name}: pip install "wavelet-train[cli]"', file=sys.stderr)
        sys.exit(2)
    from wavelet.tools.cli.app import run

    code = run()
    # Collecting the objects of torch and transformers at exit takes a second. A command without --data may have run a
    # job file, whose objects must be finalized as usual.
    if any(argument.partition("=")[0] == "--data" for argument in sys.argv):
        print(end="", flush=True)
        last_actions.callback(os._exit, code)
    sys.exit(code)


if __name__ == "__main__":
    main()
