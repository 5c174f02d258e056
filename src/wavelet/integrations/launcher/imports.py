"""Acting on a module as soon as the program imports it, without importing it ourselves."""

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

OnImport = Callable[[ModuleType], None]


@contextmanager
def watching_imports(actions: Mapping[str, OnImport]) -> Iterator[None]:
    """Call each action with the module of its name: now if that is imported, and otherwise right after its import."""
    for name, action in actions.items():
        if (module := sys.modules.get(name)) is not None:
            action(module)
    finder = _Finder(actions)
    sys.meta_path.insert(0, finder)
    try:
        yield
    finally:
        if finder in (sys.meta_path or ()):  # it is None once Python shuts down
            sys.meta_path.remove(finder)


class _Finder(MetaPathFinder):
    def __init__(self, actions: Mapping[str, OnImport]) -> None:
        self._actions = actions
        self._searching: set[str] = set()  # another library's finder may ask all finders again

    def find_spec(
        self, fullname: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname not in self._actions or fullname in self._searching:
            return None
        self._searching.add(fullname)
        try:
            finders = (finder for finder in sys.meta_path if hasattr(finder, "find_spec"))
            spec = next(filter(None, (finder.find_spec(fullname, path, target) for finder in finders)), None)
        finally:
            self._searching.remove(fullname)
        if spec is not None and spec.loader is not None:
            spec.loader = _Loader(spec.loader, self._actions[fullname])
        return spec


class _Loader(Loader):
    """Lets a module's own loader run it, and leaves no trace in the module."""

    def __init__(self, loader: Loader, action: OnImport) -> None:
        self._loader = loader
        self._action = action

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def create_module(self, spec: ModuleSpec) -> ModuleType | None:
        return self._loader.create_module(spec)

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        module.__loader__ = module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        self._action(module)
