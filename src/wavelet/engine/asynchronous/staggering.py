"""Finds out whether a wave's backward may run beside the next forward, which uses the same modules.

It may not if it runs the user's code, which could read what that forward has assigned, or if it reads a tensor that
all waves share, to which any later forward may write. The caller's thread then runs it, and only the exchange and the
update overlap the next batch.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import chain
from weakref import WeakSet, WeakValueDictionary

from torch import Tensor, UntypedStorage, nn

from wavelet._utils._torch.autograd import next_node_number, runs_unknown_code, saved_tensors
from wavelet._utils._torch.backward_hooks import BACKWARD_HOOKS, collecting_hooks, is_wavelets
from wavelet._utils._torch.tensors import base_of
from wavelet.devices import tensors_in
from wavelet.model.graph import Graph
from wavelet.model.module_contents import Withheld
from wavelet.model.snapshot import Snapshot
from wavelet.model.writes import has_own_storage

NUM_WATCHED_FORWARDS = 2
"""How many of each wave's first forwards are watched. The first may only set up the state that the second writes."""

_HOOKS = "the backward recomputes activations or calls a hook"
_COMPILED_NODE = "CompiledFunctionBackward"
"""Its Python code is the compiler's, and reads only what its forward has saved."""


class Staggering:
    """Watches the forwards of one engine.

    While backwards overlap, each graph is searched for shared tensors. Its leaves and functions are assumed to be those
    of an earlier graph with as many nodes, until the number of forwards has doubled: a new term would add nodes.

    Attributes:
        obstacle: Why the caller's thread must run the backward of the last forward, or an empty string.
        close: Restores torch.
    """

    def __init__(self, model: nn.Module, num_waves: int) -> None:
        self._model, self._num_waves = model, num_waves
        self._num_forwards = self._num_watched = self._began = 0
        self._is_watching = self._may_overlap = False
        self._functions: dict[int, str] = {}  # by the node counts of graphs whose leaves are known: a custom function
        self._open: set[int] = set()  # the node counts of graphs with leaves that may be the user's
        self._met: WeakValueDictionary[int, Tensor] = WeakValueDictionary()
        self._read: WeakSet[UntypedStorage] = WeakSet()  # by the backwards of the graphs that were searched
        self._shared_state = self.obstacle = ""
        self.close: Callable[[], None] = BACKWARD_HOOKS.apply_during_life_of(self)

    def begin(self) -> None:
        """Note that a forward begins, which may also be a runner's."""
        self._began, self.obstacle = next_node_number(), ""
        self._num_forwards += 1
        self._is_watching = self._may_overlap = False

    @contextmanager
    def plain_forward(self) -> Iterator[None]:
        """Surround a call of the loss whose backward is left to a wave."""
        self._is_watching = self._num_waves > 1 and self._num_watched < NUM_WATCHED_FORWARDS * self._num_waves
        self._num_watched += self._is_watching
        self._may_overlap = self._num_waves > 1 and not self._shared_state
        with collecting_hooks() as hooks:
            yield
        if self._num_waves > 1 and not all(map(is_wavelets, hooks)):
            self.obstacle = _HOOKS

    def inspect(self, loss: Tensor, own: Iterable[Tensor], batch: object) -> bool:
        """Set `obstacle` after a forward. Return whether the loss has leaves of unknown origin, and so runs alone.

        A leaf that is not a parameter may have been created by the loss itself, as for a gradient penalty. It counts as
        the user's only if it appears in a second forward.

        Args:
            own: The weights of the wave that has computed the loss.
            batch: The batch, both as it was given and on the device. Its tensors may require gradients.

        Raises:
            ValueError: The loss trains a tensor outside the model.
        """
        num_nodes = next_node_number() - self._began
        is_due = self._is_watching or self._num_forwards.bit_count() == 1
        is_alone = False
        if is_due or num_nodes not in self._functions:
            is_alone = self._search(Graph(loss), num_nodes, own, batch)
        elif self._may_overlap:
            # The batch does not count here, since it may just have come round again in a later epoch.
            self._find_shared_state(Graph(loss), hides_what_it_reads=False, ignored=tensors_in(batch))
        if self._num_waves > 1:  # a single wave's backward runs on the caller's thread anyway
            self.obstacle = self.obstacle or self._functions.get(num_nodes) or self._shared_state
        return is_alone

    def _search(self, graph: Graph, num_nodes: int, own: Iterable[Tensor], batch: object) -> bool:
        names = sorted(kind.__name__ for kind in graph.kinds if runs_unknown_code(kind))
        function = next((f"the backward runs Python code ({name})" for name in names if name != _COMPILED_NODE), "")
        if self._may_overlap:
            self._find_shared_state(graph, hides_what_it_reads=bool(names))
        others = self._foreign_leaves(graph, own, batch)
        if others and num_nodes not in self._open:
            self._met.update(others)
            self._open.add(num_nodes)
            self._functions.pop(num_nodes, None)
            self.obstacle = self.obstacle or function
            return True
        self._open.discard(num_nodes)
        self._functions[num_nodes] = function
        return False

    def _find_shared_state(self, graph: Graph, *, hides_what_it_reads: bool, ignored: Iterable[Tensor] = ()) -> None:
        """A tensor outside of the model's attributes is shared if two graphs read it, or if NumPy owns its memory."""
        attributes = _plain_tensors(self._model)
        saved = (tensor for node in graph.nodes for tensor in saved_tensors(node) if has_own_storage(tensor))
        read = {tensor.untyped_storage(): tensor for tensor in saved if not isinstance(base_of(tensor), nn.Parameter)}
        for own in filter(has_own_storage, (*self._model.parameters(), *self._model.buffers(), *ignored)):
            read.pop(own.untyped_storage(), None)
        named = (
            f"{name!r}, a plain attribute"
            for name, tensor in attributes.items()
            if hides_what_it_reads or tensor.untyped_storage() in read
        )
        others = (
            f"a tensor of shape {tuple(tensor.shape)}"
            for storage, tensor in read.items()
            if storage in self._read or not storage.resizable()
        )
        if shared := next(chain(named, others), ""):
            self._shared_state = f"the backward reads {shared} that all waves share"
        self._read.update(read)

    def _foreign_leaves(self, graph: Graph, own: Iterable[Tensor], batch: object) -> dict[int, Tensor]:
        given = tensors_in(batch)
        allowed = {id(tensor) for tensor in (*own, *given, *(base_of(part) for part in given))}
        others = {id(leaf): leaf for leaf in graph.leaves.values() if id(leaf) not in allowed}
        if any(isinstance(leaf, Withheld) for leaf in others.values()):
            raise ValueError(
                "the loss reaches a weight through a view that was made earlier, or gives a weight from a list or a "
                "closure to a custom autograd function, so the waves would not train it: take it from its module."
            )
        if self._num_waves == 1:  # whose backward may train any tensor
            return {}
        for number, leaf in others.items():
            is_parameter = isinstance(leaf, nn.Parameter)
            if is_parameter or number in self._met:
                raise ValueError(
                    f"the loss depends on a {'parameter' if is_parameter else 'tensor'} of shape {tuple(leaf.shape)} "
                    "that requires a gradient and is not in the model, so a wave's thread would write its gradient at "
                    "an unpredictable moment: make it a part of the model, detach it, or use waves=1."
                )
        return others


def _plain_tensors(model: nn.Module) -> dict[str, Tensor]:
    """Return the tensors in attributes that are neither weights nor buffers, also in lists, tuples and dicts.

    A tensor with a history, such as the weight of ``weight_norm``, is a result that each forward computes anew.
    """
    found = Snapshot(model.named_modules(), tensors=False).plain_values(Tensor)
    dense = ((name, tensor) for name, tensor in found if type(tensor) is Tensor and has_own_storage(tensor))
    return {name: tensor for name, tensor in dense if tensor.is_leaf}
