"""Caches a model's modules, parameters and buffers as flat lists, which are rebuilt only when the model changes.

Torch's ``modules()`` enters a generator for each module at each level, and a step needs such a list a dozen times.
Comparing the tables that the lists were made from runs no Python code for any module.
"""

from itertools import chain
from typing import Any

from torch import nn

from wavelet._utils._torch.modules import member_tables
from wavelet.model.buffers_and_attributes import BufferSlots
from wavelet.model.module_contents import ModuleContents, are_identical


class ModuleTree:
    """The lists of a model, as of the last `update`.

    Attributes:
        named_modules, named_parameters: The results of the model's methods of these names.
        modules, parameters: The modules and the parameters without their names.
        by_id, paths: Each module and its name, by the module's id.
        buffers: The places where the modules hold their buffers.
        classes: The distinct classes of the modules.
    """

    _is_scripted: bool
    _contents: ModuleContents | None

    def __init__(self, root: nn.Module) -> None:
        self.root = root
        self._make_lists()

    @classmethod
    def of(cls, model: nn.Module | ModuleTree) -> ModuleTree:
        """Return a new tree for a module, or the argument itself if it is a tree."""
        return model if isinstance(model, ModuleTree) else cls(model)

    def update(self) -> None:
        """Rebuild the lists if any module has changed its class, or has another child, parameter or buffer."""
        if self._is_scripted:  # its tables are not dicts
            self._make_lists()
            return
        outline, members = self._read_tables()
        if outline != self._outline or not are_identical(members, self._members):
            self._make_lists()

    def contents(self) -> ModuleContents:
        """Return what the modules hold now. After a change, this calls `update` and copies them again."""
        if self._contents is None or not self._contents.is_current() or self._is_scripted:
            self.update()
            self._contents = ModuleContents(self.named_modules)
        return self._contents

    def of_kind(self, kind: Any) -> list[Any]:
        """Return the modules that are instances of a class, or of one in a tuple."""
        if kind not in self._by_kind:
            self._by_kind[kind] = [module for module in self.modules if isinstance(module, kind)]
        return self._by_kind[kind]

    def _make_lists(self) -> None:
        self.named_modules = list(self.root.named_modules())
        self.named_parameters = list(self.root.named_parameters())
        self.modules = [module for _, module in self.named_modules]
        self.parameters = [parameter for _, parameter in self.named_parameters]
        self.by_id = {id(module): module for module in self.modules}
        self.paths = {id(module): path for path, module in self.named_modules}
        self.classes = list(dict.fromkeys(map(type, self.modules)))
        self.buffers = BufferSlots(self.root)
        self._contents = None
        self._by_kind: dict[Any, list[Any]] = {}
        self._is_scripted = not all(isinstance(table, dict) for table in self._tables())
        if not self._is_scripted:
            self._outline, self._members = self._read_tables()

    def _tables(self) -> list[Any]:
        return list(chain.from_iterable(map(member_tables, self.modules)))

    def _read_tables(self) -> tuple[list[Any], list[Any]]:
        """Return what is compared by equality, and what by identity."""
        tables = self._tables()
        filled = list(filter(None, tables))
        outline = [*map(type, self.modules), *map(len, tables), *chain.from_iterable(filled)]
        return outline, [*filled, *chain.from_iterable(map(dict.values, filled))]
