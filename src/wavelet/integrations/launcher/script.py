"""Running a script or a module in this process as ``python`` would: as ``__main__``, with its arguments and its path.

``runpy.run_path`` would take ``__main__`` back when the script's last line has run, although threads and exit handlers
may still pickle its classes.
"""

import builtins
import pkgutil
import runpy
import shutil
import sys
import zipfile
from collections.abc import Sequence
from importlib.machinery import PathFinder, SourceFileLoader, SourcelessFileLoader
from pathlib import Path
from types import ModuleType, TracebackType
from typing import Any

_PACKAGE = "wavelet"
_MAX_SHEBANG = 256
"""The bytes of a script's first line that Linux reads."""
_run_module_as_main = vars(runpy)["_run_module_as_main"]
"""What the interpreter itself calls for ``-m``. Unlike ``run_module``, it runs in the existing ``__main__``."""


def run_module(name: str, arguments: Sequence[str]) -> None:
    """Do what ``python -m name arguments`` does."""
    _become_main(["-m", *arguments], Path.cwd())
    _run_module_as_main(name)


def run_script(script: str, arguments: Sequence[str]) -> None:
    """Do what ``python script arguments`` does, also for a folder or an archive with a ``__main__.py``."""
    path = Path(script).absolute()
    if pkgutil.get_importer(str(path)) is not None:
        _become_main([script, *arguments], path)
        if str(path) not in sys.path:
            sys.path.insert(0, str(path))
        _run_module_as_main("__main__", alter_argv=False)
        return
    namespace = _become_main([script, *arguments], path.resolve().parent)
    is_compiled = path.suffix == ".pyc"
    loader = (SourcelessFileLoader if is_compiled else SourceFileLoader)("__main__", str(path))
    namespace.update(__file__=str(path), __loader__=loader)
    if sys.version_info < (3, 15):
        namespace.update(__cached__=None)
    code = loader.get_code("__main__") if is_compiled else compile(path.read_bytes(), path, "exec", dont_inherit=True)
    assert code is not None
    exec(code, namespace)


def installed_command(name: str) -> str | None:
    """Return the file of a command on the ``PATH``, if Python can run it. On Windows, pip makes that an archive."""
    path = shutil.which(name)
    if path is None or zipfile.is_zipfile(path):
        return path
    with Path(path).open("rb") as file:
        first_line = file.readline(_MAX_SHEBANG)
    return path if first_line.startswith(b"#!") and b"python" in first_line else None


def module_named_like_wavelet(target: str, *, is_module: bool) -> Path | None:
    """Return the file that ``import wavelet`` would run under ``python``, if it is one of the script's own."""
    path = Path(target).resolve()
    is_on_path = not is_module and pkgutil.get_importer(str(path)) is not None
    if not (is_on_path or _adds_folder()):
        return None
    folder = Path.cwd() if is_module else path if is_on_path else path.parent
    spec = PathFinder.find_spec(_PACKAGE, [str(folder)])
    if spec is None or spec.origin is None:  # a folder without __init__.py loses to an installed package
        return None
    found = Path(spec.origin).resolve()
    is_ours = found == Path(str(sys.modules[_PACKAGE].__file__)).resolve()
    is_script = found == path and not is_module
    return None if is_ours or is_script else found


def forget_wavelet() -> None:
    """Leave the package's name to the script. Wavelet can then import no further part of itself."""
    for name in [name for name in sys.modules if name.partition(".")[0] == _PACKAGE]:
        del sys.modules[name]


def hide_launcher_in_traceback() -> None:
    """Let the traceback of the error that is ending the script begin where it would under ``python``.

    The error itself goes on to the interpreter, which chooses the exit code, and dies of SIGINT after Ctrl-C.
    """
    scripts_hook = sys.excepthook

    def hook(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        sys.excepthook = scripts_hook
        entry = trace
        while entry is not None:
            if entry.tb_frame.f_globals is globals():
                trace = entry.tb_next
            entry = entry.tb_next
        scripts_hook(kind, error.with_traceback(trace), trace)

    sys.excepthook = hook


def _adds_folder() -> bool:
    """Whether Python puts the script's folder first in ``sys.path``."""
    return not sys.flags.safe_path


def _become_main(argv: list[str], folder: Path) -> dict[str, Any]:
    """Return the namespace of a new ``__main__``. Its ``folder`` takes the launcher's place in ``sys.path``."""
    sys.argv[:] = argv
    if _adds_folder():
        sys.path[0] = str(folder)
    main = sys.modules["__main__"] = ModuleType("__main__")
    if "__mp_main__" in sys.modules:  # the name under which spawned workers pickle the script's classes
        sys.modules["__mp_main__"] = main
    vars(main).update(__builtins__=builtins)
    return vars(main)
